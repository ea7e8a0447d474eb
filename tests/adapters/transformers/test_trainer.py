"""``ProcGuardTrainer``, the fault-tolerant Hugging Face ``Trainer``, with a tiny model.

A step commits if its update is applied, and is discarded and retried otherwise. Most tests inject an error
into every third forward pass. A replica heals by loading the state of a peer. The writer is the one replica
that writes checkpoints and logs, and ``FirstReplica`` is a fake peer that has this role. A stop is a graceful
exit requested with ``Manager.request_stop``, for example on preemption.
"""

from __future__ import annotations

import importlib.util
import json
import time
import uuid
from collections import Counter
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from procguard.client.healing.state_checksum import state_sum
from procguard.client.step.replica import Replica
from procguard.errors import UsageError
from procguard.wire.messages import Cause
from tests.adapters.first_replica import FAST_TIME, KILLED, LEFT, FirstReplica
from tests.replicas import LONG, ReplicaSet

# Avoids importing them, which takes seconds
if None in map(importlib.util.find_spec, ("transformers", "accelerate")):
    pytest.skip("Transformers is not installed: pip install '.[transformers]'", allow_module_level=True)

import numpy as np
import torch
import transformers
from torch.utils.data import DataLoader
from transformers import EarlyStoppingCallback, TrainerCallback, TrainingArguments

from procguard.adapters.torch import ProcessGroupGloo
from procguard.adapters.torch.replicas.setup import builder
from procguard.adapters.torch.replicas.trainers.checkpoint_writer import CheckpointWriter
from procguard.adapters.transformers import ProcGuardTrainer
from procguard.adapters.transformers.epochs import Epochs
from procguard.adapters.transformers.internals import dump_progress, load_progress
from procguard.adapters.transformers.totals import JobTotals
from procguard.client import writer_election

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore"),
]  # Transformers and torch emit unrelated warnings

SAMPLES = 30
KEEPS_BEST = {
    **{"load_best_model_at_end": True, "save_total_limit": 1, "metric_for_best_model": "loss"},
    **{"eval_strategy": "steps", "eval_steps": 1, "label_names": ["number"]},
}


class LinearModel(torch.nn.Module):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def forward(self, number: Any) -> Any:
        return {"loss": self.layer(number[:, None] / SAMPLES).square().mean()}


class EpochRecorder(TrainerCallback):  # type: ignore[misc]
    """A callback that records the steps at which epochs began and ended."""

    def __init__(self) -> None:
        self.epochs: list[tuple[str, int]] = []

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self.epochs.append(("begin", state.global_step))

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self.epochs.append(("end", state.global_step))


class Trainer(ProcGuardTrainer):  # type: ignore[misc]
    """A trainer that reports an error in every third ``compute_loss``, which discards the step."""

    def __init__(
        self,
        directory: Path,
        accumulation_steps: int = 1,
        callbacks: Any = (),
        options: Any = (),
        **arguments: Any,
    ) -> None:
        self.tries = 0
        self.fails = False
        self.recent: list[list[int]] = []
        self.learned: Counter[int] = Counter()
        self.recorder = EpochRecorder()
        defaults = {
            "per_device_train_batch_size": 3,
            "gradient_accumulation_steps": accumulation_steps,
            "save_steps": 1,
        }
        quiet = {"report_to": [], "disable_tqdm": True, "use_cpu": True, "logging_strategy": "no"}
        settings = TrainingArguments(str(directory), **(defaults | quiet | arguments))
        rows = [{"number": number} for number in range(SAMPLES)]
        extra = {"callbacks": [self.recorder, *callbacks], **dict(options)}
        super().__init__(LinearModel(), settings, train_dataset=rows, eval_dataset=rows, replicas=1, **extra)

    def compute_loss(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        self.tries += 1
        self.recent.append(inputs["number"].tolist())
        if self.fails or self.tries % 3 == 0:
            self.manager.report_error(RuntimeError("injected"))
        return super().compute_loss(model, inputs, *args, **kwargs)

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        """Count the samples of the committed step. By default, this runs after each step."""
        for batch in self.recent[-self.args.gradient_accumulation_steps :]:
            self.learned.update(batch)
        super()._save_checkpoint(model, trial)


@pytest.fixture(autouse=True)
def job(lighthouse_address, monkeypatch):
    monkeypatch.setenv("PROCGUARD_LIGHTHOUSE", lighthouse_address)
    monkeypatch.setenv("PROCGUARD_JOB_ID", uuid.uuid4().hex)


@pytest.fixture
def writer_peer(monkeypatch: pytest.MonkeyPatch) -> FirstReplica:
    """Add a fake peer to every quorum. It comes first, so it is the writer."""
    return FirstReplica(monkeypatch)


@pytest.mark.parametrize("accumulation_steps", [1, 2])
def test_each_sample_is_trained_on_once_per_epoch_despite_discarded_steps_and_a_resume(
    tmp_path: Path, accumulation_steps: int
) -> None:
    """``global_step`` and the epoch callbacks count only committed steps."""
    steps = SAMPLES // 3 // accumulation_steps
    first = Trainer(tmp_path, accumulation_steps, num_train_epochs=2)
    first.train()
    assert first.state.global_step == 2 * steps
    assert first.tries > 2 * steps * accumulation_steps, "some steps were retried"
    assert first.learned == dict.fromkeys(range(SAMPLES), 2)
    assert first.recorder.epochs == [("begin", 0), ("end", steps), ("begin", steps), ("end", 2 * steps)]
    again = Trainer(tmp_path, accumulation_steps, num_train_epochs=3)
    again.train(resume_from_checkpoint=True)
    assert again.state.global_step == 3 * steps
    assert again.learned == dict.fromkeys(range(SAMPLES), 1)


@pytest.mark.parametrize("last_committed_step", [5, 4])
def test_a_requested_stop_ends_training_with_a_checkpoint(tmp_path: Path, last_committed_step: int) -> None:
    """The stop takes effect even if no further step commits."""

    class Preempted(TrainerCallback):  # type: ignore[misc]
        def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            if state.global_step == last_committed_step:
                trainer.fails = True

        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            if state.global_step == 4:
                trainer.manager.request_stop()

    trainer = Trainer(tmp_path, callbacks=[Preempted()], max_steps=20, save_steps=1000)
    trainer.train()
    assert trainer.state.global_step == last_committed_step
    assert (tmp_path / f"checkpoint-{last_committed_step}" / "procguard_state.json").exists()


@pytest.mark.parametrize("best_step", [1, 5])
def test_a_stop_keeps_the_latest_checkpoint_as_well_as_the_best_despite_save_total_limit_1(
    tmp_path: Path, best_step: int
) -> None:
    """A finished run keeps only the best checkpoint, but a stopped run needs the latest one to resume."""

    class Preempted(TrainerCallback):  # type: ignore[misc]
        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            if state.global_step == 4:
                trainer.manager.request_stop()

    callbacks = [Preempted()]
    trainer = Trainer(
        tmp_path, callbacks=callbacks, max_steps=20, greater_is_better=best_step == 1, **KEEPS_BEST
    )
    trainer.train()
    assert {path.name for path in tmp_path.iterdir()} == {f"checkpoint-{best_step}", "checkpoint-5"}
    state = json.loads((tmp_path / "checkpoint-5" / "trainer_state.json").read_text())
    assert state["best_model_checkpoint"] == str(tmp_path / f"checkpoint-{best_step}")


def test_a_stopping_replica_saves_nothing_if_the_writer_is_alive_but_missed_the_last_step(
    tmp_path: Path, writer_peer: FirstReplica, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The writer may have missed the step because it is busy writing the checkpoint."""

    class Preempted(TrainerCallback):  # type: ignore[misc]
        def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            trainer.fails = state.global_step == 1
            writer_peer.present = not trainer.fails

        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            trainer.manager.request_stop()

    monkeypatch.setattr(writer_election, "time", FAST_TIME)
    trainer = Trainer(tmp_path, callbacks=[Preempted()], max_steps=20)
    trainer.train()
    trainer.save_model(str(tmp_path / "final"))
    assert trainer.state.global_step == 1
    assert [*tmp_path.iterdir()] == []


def test_train_can_be_called_twice_on_a_replica_that_is_not_the_writer(
    tmp_path: Path, writer_peer: FirstReplica, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer_election, "time", FAST_TIME)
    trainer = Trainer(tmp_path, max_steps=1)
    for _ in range(2):
        trainer.train()
    assert trainer.state.global_step == 1


@pytest.mark.parametrize("best_step", [1, 2])
def test_a_replica_that_is_not_the_writer_neither_deletes_checkpoints_nor_saves_the_model(
    tmp_path: Path,
    best_step: int,
    writer_peer: FirstReplica,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The cleanup at the end of training must not remove files that the writer is still writing."""
    monkeypatch.setattr(writer_election, "time", FAST_TIME)
    for step in (1, 2):
        (tmp_path / f"checkpoint-{step}").mkdir()
    weights = tmp_path / "checkpoint-2" / "model.safetensors"
    weights.write_bytes(b"half of it")
    trainer = Trainer(tmp_path, max_steps=2, greater_is_better=best_step == 1, **KEEPS_BEST)
    trainer.train()
    assert trainer.state.best_model_checkpoint == str(tmp_path / f"checkpoint-{best_step}")
    assert weights.exists()
    trainer.save_model(str(tmp_path / "final"))
    assert (tmp_path / "final" / "model.safetensors").exists(), "save_model() returns once the files exist"


def test_the_token_count_that_normalizes_the_loss_is_averaged_across_replicas(tmp_path: Path) -> None:
    trainers = [Trainer(tmp_path) for _ in range(2)]

    def count(rank: int, replica: Replica) -> float:
        trainer = trainers[rank]
        trainer.model_accepts_loss_kwargs, trainer._loss_shifts_labels = True, False
        replica.start_quorum()
        trainer._manager, trainer._loader = replica, Tokens(2 + 4 * rank)
        trainer._writer = CheckpointWriter(replica, bool, trainer._set_replica_index)
        trainer._totals = JobTotals(trainer)
        _, tokens = trainer.get_batch_samples(None, 1, trainer.args.device)
        return float(tokens)

    with closing(ReplicaSet([ProcessGroupGloo(LONG) for _ in range(2)])) as world:
        world.gather()
        assert world.run_on_all(count) == [4.0, 4.0]


class Tokens:
    """A fake loader whose batch has ``learned`` tokens that count in the loss."""

    def __init__(self, learned: int) -> None:
        self._labels = torch.tensor([[1] * learned + [-100] * (10 - learned)])
        self.sampler = SimpleNamespace(contributes=True, global_batch=None)

    def micro_batches(self):
        return SimpleNamespace(peek=lambda: [{"labels": self._labels}])


@pytest.mark.parametrize(
    ("when", "cause"),
    [("on_evaluate", KILLED), ("on_step_begin", KILLED), ("at the end", KILLED), ("at the end", LEFT)],
)
def test_this_replica_writes_the_checkpoint_if_the_writer_exits_without_writing_it(
    tmp_path: Path, when: str, cause: Cause, writer_peer: FirstReplica, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The writer exits before the checkpoint is due, during the next step, or after the last step."""
    complete = tmp_path / "checkpoint-1" / "procguard_state.json"

    def exit_writer(args: Any = None, state: Any = None, control: Any = None, **kwargs: Any) -> None:
        if trainer.state.global_step == 1:
            assert not complete.exists()
            writer_peer.ends(cause)

    callback = TrainerCallback()
    setattr(callback, when, exit_writer)
    monkeypatch.setattr(writer_election, "time", SimpleNamespace(monotonic=lambda: 0.0, sleep=exit_writer))
    steps = {"max_steps": 2 if when == "on_step_begin" else 1, "eval_strategy": "steps", "eval_steps": 1}
    trainer = Trainer(tmp_path, callbacks=[callback], label_names=["number"], **steps)
    trainer.train()
    assert json.loads(complete.read_text())["step"] == 1
    trainer.save_model(str(tmp_path / "final"))
    assert (tmp_path / "final").exists(), "this replica is now the writer"


def test_a_failed_save_leaves_no_partial_checkpoint_and_keeps_the_previous_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Leftover temporary files from an earlier attempt are not included in a new checkpoint either."""
    monkeypatch.setenv("REPLICA_GROUP_ID", "0")
    begun = tmp_path / ".procguard-0" / "checkpoint-1" / ".tmpNfIdUX"
    begun.parent.mkdir(parents=True)
    begun.touch()
    trainer = Trainer(tmp_path, max_steps=2, save_total_limit=1)
    monkeypatch.setattr(trainer, "_save_rng_state", lambda directory: trainer.state.global_step == 1 or 1 / 0)
    with pytest.raises(ZeroDivisionError):
        trainer.train()
    assert [path.name for path in tmp_path.iterdir()] == ["checkpoint-1"]
    assert not (tmp_path / "checkpoint-1" / begun.name).exists()


def test_a_replica_discards_its_checkpoint_if_another_replica_completes_the_same_one_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trainer, theirs = Trainer(tmp_path, max_steps=1), tmp_path / "checkpoint-1" / "procguard_state.json"

    def peer_completes_checkpoint(directory: str) -> None:
        theirs.parent.mkdir()
        theirs.write_text(json.dumps(trainer.manager.state_dict()))

    monkeypatch.setattr(trainer, "_save_rng_state", peer_completes_checkpoint)
    trainer.train()
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == [theirs]


def test_healing_copies_the_global_step_best_metric_and_early_stopping_counter_from_the_peer(
    tmp_path: Path,
) -> None:
    stopping = [EarlyStoppingCallback(3) for _ in range(2)]
    ahead, behind = (Trainer(tmp_path, callbacks=[each]) for each in stopping)
    ahead.state.global_step, ahead.state.best_metric = 7, 0.5
    behind.state.global_step, behind._initial_global_step, behind._globalstep_last_logged = 4, 0, 3
    stopping[0].early_stopping_patience_counter = 2
    load_progress(behind, dump_progress(ahead))
    assert (behind.state.global_step, behind.state.best_metric) == (7, 0.5)
    assert stopping[1].early_stopping_patience_counter == 2
    averaged_over = 7 - behind._initial_global_step, 7 - behind._globalstep_last_logged
    assert averaged_over == (4, 1), "losses are still averaged over this replica's own steps"


def test_the_checksum_that_compares_replicas_ignores_the_log_history_but_covers_the_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Log histories differ between replicas, because each replica logs the losses of its own batches."""
    given: dict[str, Any] = {}

    class Manager:
        def __init__(self, **options):
            given.update(options)

        def exclude_from_state_check(self, keys):
            assert given["may_differ"] == ["mine"], "the trainer's own progress must still heal"
            given["may_differ"] = [*given["may_differ"], *keys]
            raise ZeroDivisionError

    monkeypatch.setattr(builder, "TrainingManager", Manager)
    trainer = Trainer(tmp_path)
    trainer._replica.options.others["may_differ"] = ["mine"]
    with pytest.raises(ZeroDivisionError):
        trainer.train()
    trainer.create_optimizer_and_scheduler(1)
    trainer._epochs = Epochs(trainer, 1)

    def compute_checksum() -> int:
        return state_sum(
            given["state_dict"]() | {"mine": time.monotonic_ns()}, given["may_differ"], lambda *args: []
        )

    before = compute_checksum()
    trainer.state.log_history.append({"loss": 0.5})
    assert compute_checksum() == before
    trainer.model.layer.weight.data += 1
    assert compute_checksum() != before


def test_only_a_callback_that_changes_its_attributes_and_has_no_state_dict_causes_a_warning(tmp_path, caplog):
    """Healing cannot restore the state of such a callback. The warning is logged once and names it."""

    class ConstantStateCallback(TrainerCallback):
        def on_train_begin(self, *args, model, **kwargs):
            self.model, self.limit = model, float("nan")

    Trainer(
        tmp_path, callbacks=[ConstantStateCallback(), EarlyStoppingCallback(9)], max_steps=12, **KEEPS_BEST
    ).train()
    (warning,) = [each.message for each in caplog.records if "state_dict()" in each.message]
    assert "EpochRecorder" in warning and "epochs" in warning


def test_healing_copies_log_history_entries_that_are_tensors_or_numpy_scalars(tmp_path: Path) -> None:
    ahead, behind = Trainer(tmp_path), Trainer(tmp_path)
    margins = torch.ones(2, requires_grad=True)
    ahead.log({"margin": margins.mean(), "share": np.float32(0.5)})
    load_progress(behind, dump_progress(ahead))
    logged = behind.state.log_history[0]
    assert (logged["margin"], logged["share"]) == (1.0, 0.5)


EVALUATES = {"eval_strategy": "steps", "eval_steps": 1, "label_names": ["number"]}


def random_numbers(rows):
    return {"number": torch.rand(len(rows))}


@pytest.mark.parametrize("workers", [0, 1])
def test_every_evaluation_in_a_run_draws_the_same_random_numbers(tmp_path: Path, workers: int) -> None:
    """With random inputs and constant weights, three evaluations give the same loss."""
    loads = {"dataloader_num_workers": workers, "dataloader_persistent_workers": workers > 0}
    trainer = Trainer(tmp_path, max_steps=3, learning_rate=0.0, **EVALUATES, **loads)
    trainer.data_collator = random_numbers
    trainer.train()
    found = [logged["eval_loss"] for logged in trainer.state.log_history if "eval_loss" in logged]
    assert len(found) == 3
    assert len({*found}) == 1


def test_a_replica_takes_over_logging_immediately_if_the_writer_fails_during_an_evaluation(
    tmp_path: Path, writer_peer: FirstReplica
) -> None:
    """``is_world_process_zero`` is already true when the results of that evaluation are logged."""
    logs: list[bool] = []

    class Logger(TrainerCallback):  # type: ignore[misc]
        def on_prediction_step(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            if state.global_step == 2:
                writer_peer.ends(KILLED)

        def on_log(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            logs.append(state.is_world_process_zero)

    Trainer(tmp_path, callbacks=[Logger()], max_steps=2, **EVALUATES).train()
    assert logs == [False, True, True]


def test_early_stopping_at_the_end_of_an_epoch_runs_no_extra_evaluation_or_epoch(tmp_path: Path) -> None:
    evaluated: list[int] = []

    class StopsAfterEvaluation(TrainerCallback):  # type: ignore[misc]
        def on_evaluate(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            evaluated.append(state.global_step)
            control.should_training_stop = True

    trainer = Trainer(
        tmp_path,
        callbacks=[StopsAfterEvaluation()],
        num_train_epochs=3,
        eval_strategy="epoch",
        label_names=["number"],
    )
    trainer.train()
    assert evaluated == [SAMPLES // 3]
    assert trainer.recorder.epochs == [("begin", 0), ("end", SAMPLES // 3)]


class TwoPasses(transformers.Trainer):  # type: ignore[misc]
    """A trainer that runs each batch twice, as adversarial training does."""

    def training_step(self, *args: Any) -> Any:
        super().training_step(*args)
        return super().training_step(*args)


class TwoPassTrainer(Trainer, TwoPasses):
    """The supported base class order, with ``ProcGuardTrainer`` first."""


def test_a_base_class_that_runs_backward_twice_per_training_step_doubles_the_gradient(tmp_path: Path) -> None:
    def gradient(kind: type[Trainer]) -> float:
        found: list[float] = []

        class GradientRecorder(TrainerCallback):  # type: ignore[misc]
            def on_pre_optimizer_step(self, *args: Any, model: Any, **kwargs: Any) -> None:
                found.append(model.layer.bias.grad.item())

        torch.manual_seed(0)
        kind(tmp_path, callbacks=[GradientRecorder()], max_steps=1, max_grad_norm=0).train()
        return found[0]

    assert gradient(TwoPassTrainer) == pytest.approx(2 * gradient(Trainer))


@pytest.mark.parametrize("passes", [0, 2])
@pytest.mark.parametrize("accumulation_steps", [1, 2])
def test_a_subclass_that_calls_the_inherited_training_step_twice_or_never_raises_a_usage_error(
    tmp_path: Path, accumulation_steps: int, passes: int
) -> None:
    """Such an override breaks gradient averaging. The error shows the supported order of base classes."""

    class BadOverrideTrainer(Trainer):
        def training_step(self, *args: Any) -> Any:
            for _ in range(passes):
                super().training_step(*args)
            return torch.tensor(0.0)

    with pytest.raises(UsageError, match=r"class Both\(ProcGuardTrainer, Mine\)"):
        BadOverrideTrainer(tmp_path, accumulation_steps, max_steps=2, save_strategy="no").train()


def test_training_uses_the_loader_from_an_overridden_get_train_dataloader(tmp_path: Path) -> None:
    class CustomLoaderTrainer(Trainer):
        def get_train_dataloader(self) -> Any:
            return DataLoader([{"number": 7}] * 6, 2)

    trainer = CustomLoaderTrainer(tmp_path, max_steps=2)
    trainer.train()
    assert trainer.recent[-1] == [7, 7]


def test_get_train_dataloader_yields_a_batch_before_train_is_called(tmp_path: Path) -> None:
    assert len(next(iter(Trainer(tmp_path).get_train_dataloader()))["number"]) == 3


@pytest.mark.parametrize(
    ("name", "value", "suggestion"),
    [
        ("optim", "galore_adamw_layerwise", "'adamw_torch'"),
        ("optim", "adalomo", "'adamw_torch'"),
        ("auto_find_batch_size", True, "per_device_train_batch_size"),
        ("train_sampling_strategy", "batch_rebalance", "'random' or 'group_by_length'"),
    ],
)
def test_an_unsupported_training_argument_raises_an_error_that_suggests_an_alternative(
    tmp_path: Path, name: str, value: Any, suggestion: str
) -> None:
    with pytest.raises(UsageError, match=f"{name}='?{value}.*{suggestion}"):
        Trainer(tmp_path, **{name: value}).train()


def test_hyperparameter_search_and_deepspeed_are_rejected(tmp_path: Path) -> None:
    trainer = Trainer(tmp_path)
    with pytest.raises(UsageError, match="hyperparameter_search"):
        trainer.hyperparameter_search()
    trainer.is_deepspeed_enabled = True
    with pytest.raises(UsageError, match="deepspeed"):
        trainer.train()


def test_training_by_epochs_assumes_one_replica_if_their_number_is_not_set(tmp_path: Path) -> None:
    trainer = Trainer(tmp_path, num_train_epochs=1)
    trainer._replicas = None
    trainer.train()
    assert trainer.learned == dict.fromkeys(range(SAMPLES), 1)


@pytest.mark.parametrize("kind", ["stream", "group_by_length"])
def test_with_a_fixed_global_batch_size_a_mid_epoch_resume_trains_on_each_sample_exactly_once(tmp_path, kind):
    datasets = pytest.importorskip("datasets")
    data = datasets.Dataset.from_dict({"number": range(SAMPLES), "length": range(SAMPLES)})
    options = {"use_cpu": True, "report_to": [], "disable_tqdm": True, "remove_unused_columns": False}
    if kind == "stream":
        data = data.to_iterable_dataset(3)
    else:
        options["train_sampling_strategy"] = kind
    seen = []

    class SampleRecordingTrainer(ProcGuardTrainer):
        def training_step(self, model, inputs, count):
            seen.extend(inputs["number"].tolist())
            return super().training_step(model, {"number": inputs["number"]}, count)

    for steps in (2, 5):
        arguments = TrainingArguments(
            str(tmp_path), max_steps=steps, per_device_train_batch_size=3, **options
        )
        loader = {"shuffle_buffer": 4} if kind == "stream" else None
        SampleRecordingTrainer(
            LinearModel(), arguments, train_dataset=data, global_batch_size=6, loader=loader
        ).train(steps == 5)
    assert seen != sorted(seen) == [*range(SAMPLES)]


def test_state_can_be_loaded_onto_the_indexed_cpu_device_that_older_trainers_use_on_several_ranks(tmp_path):
    torch.save(torch.arange(3), tmp_path / "optimizer.pt")
    loaded = torch.load(tmp_path / "optimizer.pt", map_location=torch.device("cpu", 0), weights_only=True)
    assert loaded.tolist() == [0, 1, 2]


@pytest.mark.parametrize("hook", ["on_step_end", "on_substep_end", "on_save"])
@pytest.mark.parametrize("is_built_in", [False, True])
def test_should_epoch_stop_skips_the_rest_of_the_epoch_also_across_a_resume(tmp_path, hook, is_built_in):
    is_substep, short = hook == "on_substep_end", TrainerCallback()

    def cut(args, state, control, **kwargs):
        control.should_epoch_stop = state.global_step + is_substep == 2

    setattr(short, hook, cut)
    options = {"checkpoint_dir": tmp_path / "own"} if is_built_in else {}
    options |= {} if is_substep else {"global_batch_size": 6}
    first, again = (
        Trainer(
            tmp_path,
            1 + is_substep,
            [short],
            options,
            num_train_epochs=epochs,
            train_sampling_strategy="sequential",
        )
        for epochs in (2, 3)
    )
    first.train()
    assert first.recorder.epochs == [("begin", 0), ("end", 2), ("begin", 2), ("end", 7)]
    again.train(resume_from_checkpoint=not is_built_in)
    assert again.recorder.epochs == [("begin", 7), ("end", 12)]
    assert (first.recent[-1], again.recent[0], again.state.epoch) == ([27, 28, 29], [0, 1, 2], 3)


def test_a_job_that_stopped_early_trains_again_only_with_more_patience_or_steps(tmp_path):
    def train(patience, steps):
        callbacks, options = [EarlyStoppingCallback(patience, 1e9)], {"checkpoint_dir": tmp_path / "own"}
        return Trainer(tmp_path, 1, callbacks, options, max_steps=steps, **KEEPS_BEST).train().global_step

    assert [train(2, 20), train(2, 20), train(4, 20), train(4, 20), train(4, 30)] == [3, 3, 5, 5, 6]
