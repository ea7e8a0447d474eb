"""``ProcGuardStrategy``, ProcGuard's strategy for the Lightning ``Trainer``, tested in one process.

A training step either commits (its optimizer update is applied), or is discarded and retried after an error.
A replica is one data-parallel copy of the model, and its peers are the other replicas. Only one replica, the
writer, writes checkpoints and logs. A replica that is behind heals: it loads the training state of an
up-to-date peer.
"""

from __future__ import annotations

import copy
import csv
import importlib.util
import uuid
from collections import Counter
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from procguard.errors import UsageError
from procguard.wire.messages import Cause
from tests.adapters.first_replica import FAST_TIME, KILLED, LEFT, FirstReplica

if importlib.util.find_spec("lightning") is None:  # importing it takes seconds
    pytest.skip("Lightning is not installed: pip install '.[lightning]'", allow_module_level=True)

import lightning
import torch
from lightning.pytorch.callbacks import BackboneFinetuning, EarlyStopping, ModelCheckpoint
from lightning.pytorch.plugins import AsyncCheckpointIO, MixedPrecision, TorchCheckpointIO
from torch.utils.data import DataLoader

from procguard.adapters.lightning import ProcGuardStrategy
from procguard.adapters.lightning.internals import TrainingLoops
from procguard.client import writer_election

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]  # raised by Lightning and torch

SAMPLES = 30


class LinearModel(lightning.LightningModule):  # type: ignore[misc]
    """A linear model that reports an error in every third ``training_step``, which discards the step."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.tries = 0
        self.recent: list[list[int]] = []
        self.learned: Counter[int] = Counter()

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        self.tries += 1
        self.recent.append(batch.tolist())
        if self.tries % 3 == 0:
            self.trainer.strategy.manager.report_error(RuntimeError("injected"))
        return self.layer(batch[:, None] / SAMPLES).square().mean()

    def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
        accumulation_steps = self.trainer.accumulate_grad_batches
        if (batch_idx + 1) % accumulation_steps == 0:
            self.learned.update(sum(self.recent[-accumulation_steps:], []))  # noqa: RUF017  # at most two lists

    def configure_optimizers(self) -> Any:
        sgd = torch.optim.SGD(self.parameters(), lr=1.0)
        halving = torch.optim.lr_scheduler.StepLR(sgd, 1, gamma=0.5)
        return {"optimizer": sgd, "lr_scheduler": {"scheduler": halving, "interval": "step"}}


def batches() -> Any:
    return DataLoader(range(SAMPLES), 3, shuffle=True)


def trainer(directory: Path, **arguments: Any) -> Any:
    options = {
        "callbacks": [ModelCheckpoint(directory, save_last=True, every_n_train_steps=1)],
        "enable_progress_bar": False,
        "enable_model_summary": False,
        "logger": False,
        "strategy": ProcGuardStrategy(),
    }
    return lightning.Trainer(accelerator="cpu", **(options | arguments))


@pytest.fixture(autouse=True)
def job(lighthouse_address, monkeypatch):
    monkeypatch.setenv("PROCGUARD_LIGHTHOUSE", lighthouse_address)
    monkeypatch.setenv("PROCGUARD_JOB_ID", uuid.uuid4().hex)


@pytest.mark.parametrize("accumulation_steps", [1, 2])
def test_discarded_steps_are_not_counted_before_or_after_resuming_from_a_checkpoint(
    tmp_path: Path, accumulation_steps: int
) -> None:
    """Discarded steps advance neither ``global_step`` nor the scheduler.

    Each sample is trained on once per epoch.
    """
    steps_per_epoch = SAMPLES // 3 // accumulation_steps
    module = LinearModel()
    first = trainer(tmp_path, max_epochs=1, accumulate_grad_batches=accumulation_steps)
    first.fit(module, batches())
    assert first.global_step == steps_per_epoch
    assert module.tries > 10, "some steps were retried"
    assert first.optimizers[0].param_groups[0]["lr"] == 0.5**steps_per_epoch
    assert module.learned == dict.fromkeys(range(SAMPLES), 1)
    if accumulation_steps == 2:  # also test resuming a checkpoint that has no ProcGuard state
        saved = torch.load(tmp_path / "last.ckpt", weights_only=False)
        del saved["procguard"]
        torch.save(saved, tmp_path / "last.ckpt")
    again = LinearModel()
    second = trainer(tmp_path, max_steps=2 * steps_per_epoch, accumulate_grad_batches=accumulation_steps)
    second.fit(again, batches(), ckpt_path=str(tmp_path / "last.ckpt"))
    assert (second.global_step, second.current_epoch) == (2 * steps_per_epoch, 2)
    assert again.learned == dict.fromkeys(range(SAMPLES), 1)


@pytest.mark.parametrize("final_step", [5, 4])
def test_request_stop_ends_training_within_one_step_and_leaves_a_checkpoint_of_the_final_step(
    tmp_path: Path, final_step: int
) -> None:
    """A stop is requested after step 4. Training ends whether the next step commits or is discarded."""

    class Preempted(LinearModel):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            if self.trainer.global_step == final_step:
                self.trainer.strategy.manager.report_error(RuntimeError("injected"))
            return super().training_step(batch, batch_idx)

        def on_train_batch_end(self, *args: Any) -> None:
            if self.trainer.global_step == 4:
                self.trainer.strategy.manager.request_stop()

    preempted = trainer(tmp_path, max_steps=20)
    preempted.fit(Preempted(), batches())
    assert preempted.global_step == final_step
    assert torch.load(tmp_path / "last.ckpt", weights_only=False)["procguard"]["step"] == final_step


@pytest.mark.parametrize(
    ("exit_point", "cause"),
    [
        ("on_validation_epoch_end", KILLED),
        ("on_train_batch_start", KILLED),
        ("at the end", KILLED),
        ("at the end", LEFT),
    ],
)
def test_a_peer_writes_the_checkpoint_if_the_writer_exits_without_writing_it(
    tmp_path: Path, exit_point: str, cause: Cause, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The writer exits before the checkpoint is due, during the next step, or after the last step."""
    first, saved = FirstReplica(monkeypatch), tmp_path / "step=1.ckpt"
    saved.write_bytes(b"of an earlier training")

    def exit_writer(*args: Any) -> None:
        if training.global_step == 1:
            assert saved.read_bytes() == b"of an earlier training"
            first.ends(cause)

    monkeypatch.setattr(writer_election, "time", SimpleNamespace(monotonic=lambda: 0.0, sleep=exit_writer))
    callback = lightning.Callback()
    setattr(callback, exit_point, exit_writer)
    saving = ModelCheckpoint(
        tmp_path, "{step}", every_n_train_steps=1, save_top_k=-1, enable_version_counter=False
    )
    steps = {"max_steps": 2 if exit_point == "on_train_batch_start" else 1, "val_check_interval": 1}
    training = trainer(tmp_path, callbacks=[callback, saving], num_sanity_val_steps=0, **steps)
    training.fit(PlateauModel("val_loss"), batches(), batches())
    assert torch.load(saved, weights_only=False)["procguard"]["step"] == 1
    training.save_checkpoint(tmp_path / "final.ckpt")
    assert (tmp_path / "final.ckpt").exists(), "this replica is now the writer"


def test_a_replica_does_not_rewrite_a_checkpoint_that_the_writer_saved_before_it_exited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, ranks = FirstReplica(monkeypatch), []

    def write_and_leave(seconds: float) -> None:
        for checkpoint, path, _ in (write.args for write in training.strategy._writer.pending.values()):
            torch.save(checkpoint | {"writer": "the first"}, path)
        first.ends(LEFT)

    class RankRecorder(LinearModel):
        def on_train_batch_end(self, *args: Any) -> None:
            ranks.append(self.trainer.global_rank)

    monkeypatch.setattr(
        writer_election, "time", SimpleNamespace(monotonic=lambda: 0.0, sleep=write_and_leave)
    )
    training = trainer(tmp_path, max_steps=1)
    training.fit(RankRecorder(), batches())
    assert torch.load(tmp_path / "last.ckpt", weights_only=False)["writer"] == "the first"
    training.save_checkpoint(tmp_path / "final.ckpt")
    assert not (tmp_path / "final.ckpt").exists()
    assert ranks == [1]


def test_checkpoints_of_an_earlier_run_are_not_overwritten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If ``last.ckpt`` exists, a replica that is not the writer also picks the name ``last-v1.ckpt``."""
    first, names = FirstReplica(monkeypatch), []
    (tmp_path / "last.ckpt").write_bytes(b"of an earlier training")

    def write_and_leave(seconds: float) -> None:
        for checkpoint, path, _ in (write.args for write in training.strategy._writer.pending.values()):
            names.append(Path(path).name)
            torch.save(checkpoint, path)
        first.ends(LEFT)

    monkeypatch.setattr(
        writer_election, "time", SimpleNamespace(monotonic=lambda: 0.0, sleep=write_and_leave)
    )
    saving = ModelCheckpoint(tmp_path, save_last=True)
    training = trainer(tmp_path, max_steps=1, callbacks=[saving])
    training.fit(LinearModel(), batches())
    assert "last-v1.ckpt" in names
    assert (tmp_path / "last.ckpt").read_bytes() == b"of an earlier training"


def test_a_replica_that_is_not_the_writer_can_call_fit_twice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    FirstReplica(monkeypatch)
    monkeypatch.setattr(writer_election, "time", FAST_TIME)
    training = trainer(tmp_path, max_steps=1)
    training.fit(LinearModel(), batches())
    training.fit_loop.epoch_loop.max_steps = 2
    training.fit(LinearModel(), batches())
    assert training.global_step == 2


@pytest.mark.parametrize("plugin", [None, AsyncCheckpointIO])
def test_a_failed_checkpoint_write_keeps_the_previous_file_and_leaves_no_partial_file(
    tmp_path: Path, plugin: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fill_the_disk(plugin: Any, checkpoint: Any, path: Any, options: Any) -> None:
        Path(path).write_bytes(b"half of it")
        raise OSError("disk full")

    strategy, saved = ProcGuardStrategy(), tmp_path / "last.ckpt"
    if plugin is not None:
        strategy.checkpoint_io = plugin()
    strategy.checkpoint_io.save_checkpoint({"step": 1}, saved)
    strategy.checkpoint_io.teardown()
    monkeypatch.setattr(TorchCheckpointIO, "save_checkpoint", fill_the_disk)
    with pytest.raises(OSError, match="disk full"):
        strategy.checkpoint_io.save_checkpoint({"step": 2}, saved)
        strategy.checkpoint_io.teardown()
    assert torch.load(saved) == {"step": 1}
    assert [*tmp_path.iterdir()] == [saved]


def test_healing_copies_the_peers_epoch_and_batch_progress_counters(
    tmp_path: Path,
) -> None:
    """In Lightning's ``batch_progress``, the batch in progress still counts as ready but not completed."""
    ahead, behind = (trainer(tmp_path, max_steps=1) for _ in range(2))
    loops = [TrainingLoops(each) for each in (ahead, behind)]
    ahead.fit_loop.epoch_progress.current.processed = 4
    ahead.fit_loop.epoch_loop.batch_progress.increment_by(7)
    ahead.fit_loop.epoch_loop.val_loop.batch_progress.is_last_batch = True
    loops[0].begin_step()
    for each in (ahead, behind):
        each.fit_loop.epoch_loop.batch_progress.increment_ready()
    loops[1].load_state_dict(loops[0].state_dict())
    assert loops[1].epochs_done == 4
    assert behind.fit_loop.epoch_loop.val_loop.batch_progress.is_last_batch
    progress = behind.fit_loop.epoch_loop.batch_progress
    assert progress.state_dict() == ahead.fit_loop.epoch_loop.batch_progress.state_dict()
    assert (progress.current.ready, progress.current.completed) == (8, 7)


class FinetunedModel(LinearModel):
    """A module whose backbone is frozen until the second epoch. Given a state, it heals in its first step."""

    def __init__(self, state: Any = None) -> None:
        super().__init__()
        self.backbone = torch.nn.Linear(1, 1)
        self.layer = torch.nn.Sequential(self.backbone, self.layer)
        self.state = state

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD([each for each in self.parameters() if each.requires_grad], lr=0.1)

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        if self.state is not None:
            self.trainer.strategy.manager._state.load(self.state)
            self.state = None

    def on_train_end(self) -> None:
        self.trained = self.backbone.weight.requires_grad, len(self.trainer.optimizers[0].param_groups)
        self.state = copy.deepcopy(self.trainer.strategy.manager._state.save())


def tuning() -> dict[str, Any]:
    return {"callbacks": [BackboneFinetuning(1)], "enable_checkpointing": False}


def test_a_healed_replica_trains_the_layers_that_backbone_finetuning_unfroze_on_its_peer(
    tmp_path: Path,
) -> None:
    ahead = FinetunedModel()
    trainer(tmp_path, max_epochs=2, **tuning()).fit(ahead, batches())
    behind = FinetunedModel(ahead.state)
    trainer(tmp_path, max_steps=20, **tuning()).fit(behind, batches())
    assert behind.trained == ahead.trained == (True, 2)


@pytest.mark.parametrize("source", ["peer", "checkpoint"])
def test_layer_modes_that_an_earlier_epoch_changed_are_restored(tmp_path: Path, source: str) -> None:
    class WithNorm(FinetunedModel):
        def __init__(self, state: Any = None) -> None:
            super().__init__(state)
            self.backbone = torch.nn.Sequential(self.backbone, torch.nn.BatchNorm1d(1), torch.nn.Dropout())
            self.layer[0] = self.backbone
            self.backbone.weight = self.backbone[0].weight

        def on_train_epoch_start(self) -> None:
            if self.current_epoch == 1:
                self.backbone[1].track_running_stats = False
                self.backbone[2].eval()

    state = None
    for epochs in (3, 4):
        module = WithNorm(state)
        strategy = ProcGuardStrategy(checkpoint_dir=tmp_path if source == "checkpoint" else None)
        trainer(tmp_path, strategy=strategy, max_epochs=epochs).fit(module, batches())
        assert (module.backbone[1].track_running_stats, module.backbone[2].training) == (False, False)
        state = module.state if source == "peer" else None


@pytest.mark.parametrize("interval", [1.0, 3, timedelta(0)])
def test_a_job_that_stopped_early_trains_again_only_with_other_limits(tmp_path: Path, interval: Any) -> None:
    def fit(epochs: int) -> int:
        training = trainer(
            tmp_path,
            strategy=ProcGuardStrategy(checkpoint_dir=tmp_path),
            callbacks=[EarlyStopping("val_loss", min_delta=1e9, patience=1, check_on_train_epoch_end=False)],
            enable_checkpointing=False,
            val_check_interval=interval,
            max_epochs=epochs,
        )
        training.fit(PlateauModel("val_loss"), batches(), batches())
        return training.global_step

    stopped_at = {1.0: 20, 3: 6}.get(interval, 2)
    assert [fit(9), fit(9), fit(9)] == [stopped_at] * 3
    assert fit(10) > stopped_at


class Healing(LinearModel):
    """A module that loads ``state`` in its first step, as a healing replica does.

    If ``state`` is None, the module captures its own state after two steps instead.
    """

    def __init__(self, state: Any = None) -> None:
        super().__init__()
        self.state, self.heals = state, state is not None

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        state = self.trainer.strategy.manager._state
        if self.heals:
            state.load(self.state)
            self.heals = False
        elif self.state is None and self.trainer.global_step == 2:
            self.state = copy.deepcopy(state.save())


def test_a_healing_replica_does_not_write_the_previous_checkpoint(tmp_path: Path) -> None:
    """A replica that heals in step 3 must not write the checkpoint that was due after step 2.

    That checkpoint would contain state from the middle of step 3.
    """
    options = {"max_steps": 3, "accumulate_grad_batches": 2}
    ahead = Healing()
    trainer(tmp_path, enable_checkpointing=False, callbacks=[], **options).fit(ahead, batches())
    saving = ModelCheckpoint(tmp_path, every_n_train_steps=2, save_top_k=-1)
    behind = trainer(tmp_path, callbacks=[saving], **options)
    behind.fit(Healing(ahead.state), batches())
    assert behind.global_step == 3
    assert [*tmp_path.glob("*.ckpt")] == []


class CounterRecorder(LinearModel):
    """A module that records, per step, the counters that a healing replica would load."""

    def __init__(self, *, discards_steps: bool) -> None:
        super().__init__()
        self.discards_steps = discards_steps
        self.counters: dict[int, list[Any]] = {}

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        loss = (
            super().training_step(batch, batch_idx)
            if self.discards_steps
            else self.layer(batch[:, None] / 1.0)
        )
        seen = self.counters.setdefault(self.trainer.global_step, [])
        if (now := self.trainer.strategy._loops.state_dict()) not in seen:
            seen.append(now)
        return loss.mean()


def test_lightning_progress_counters_are_the_same_with_and_without_retried_steps(tmp_path: Path) -> None:
    counted = []
    for discards_steps in (True, False):
        module = CounterRecorder(discards_steps=discards_steps)
        trainer(tmp_path, max_steps=6, accumulate_grad_batches=2).fit(module, batches())
        counted.append(module.counters)
    assert counted[0] == counted[1]
    assert [len(seen) for seen in counted[1].values()] == [1] * 6


class PlateauModel(LinearModel):
    """A module whose learning rate scheduler monitors a metric."""

    def __init__(self, monitor: str) -> None:
        super().__init__()
        self.monitor = monitor

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        loss = super().training_step(batch, batch_idx)
        self.log("loss", loss)
        return loss

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.log("val_loss", super().training_step(batch, batch_idx))

    def configure_optimizers(self) -> Any:
        sgd = torch.optim.SGD(self.parameters(), lr=1.0)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(sgd)
        return {"optimizer": sgd, "lr_scheduler": {"scheduler": plateau, "monitor": self.monitor}}


def test_early_stopping_and_reduce_lr_on_plateau_may_monitor_only_validation_metrics(tmp_path: Path) -> None:
    """Monitoring a training metric raises ``UsageError``, also with a time-based validation."""

    def fit(scheduler_metric: str, early_stopping_metric: str) -> None:
        stopping = trainer(
            tmp_path,
            max_epochs=1,
            callbacks=[EarlyStopping(early_stopping_metric)],
            enable_checkpointing=False,
        )
        stopping.fit(PlateauModel(scheduler_metric), batches(), batches())

    fit("val_loss", "val_loss")
    with pytest.raises(UsageError, match="ReduceLROnPlateau monitors 'loss'"):
        fit("loss", "val_loss")
    with pytest.raises(UsageError, match="EarlyStopping monitors 'loss'"):
        fit("val_loss", "loss")
    with pytest.raises(UsageError, match="ReduceLROnPlateau monitors 'loss'"):
        trainer(tmp_path, max_steps=1, val_check_interval="00:00:01:00").fit(
            PlateauModel("loss"), batches(), batches()
        )


class SharedMetricName(PlateauModel):
    """A module that logs the validation loss under the same name as the training loss."""

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        super().validation_step(batch, batch_idx)
        self.log("loss", 1.0)


@pytest.mark.parametrize("sanity_steps", [0, 2])
def test_a_metric_logged_in_both_training_and_validation_is_monitored_by_its_validation_value(
    tmp_path: Path, sanity_steps: int
) -> None:
    """If validation does not run in every epoch, monitoring that metric raises ``UsageError``."""
    options = {"enable_checkpointing": False, "num_sanity_val_steps": sanity_steps, "max_epochs": 2}
    stopping = EarlyStopping("loss")
    trainer(tmp_path, callbacks=[stopping], **options).fit(SharedMetricName("loss"), batches(), batches())
    assert stopping.best_score == 1.0
    with pytest.raises(UsageError, match="ReduceLROnPlateau monitors 'loss'"):
        trainer(tmp_path, callbacks=[], check_val_every_n_epoch=2, **options).fit(
            SharedMetricName("loss"), batches(), batches()
        )


def test_every_validation_run_draws_the_same_random_numbers_in_its_data_loader(tmp_path: Path) -> None:
    """Replicas must get the same validation results, even if they have run different numbers of steps."""
    drawn: list[float] = []

    class Recording(LinearModel):
        def validation_step(self, batch: Any, batch_idx: int) -> None:
            drawn.append(batch.item())

    noise = DataLoader(
        range(1), collate_fn=lambda rows: torch.rand(()), num_workers=1, multiprocessing_context="fork"
    )
    options = {"max_steps": 3, "val_check_interval": 1, "num_sanity_val_steps": 0}
    trainer(tmp_path, **options).fit(Recording(), batches(), noise)
    assert len(drawn) == 3
    assert len({*drawn}) == 1


def test_unsupported_configurations_are_rejected(tmp_path: Path) -> None:
    """These raise ``UsageError``: two devices, manual optimization, and conflicting batch options.

    The conflicting options are ``accumulate_grad_batches`` and ``global_batch_size``.
    """
    with pytest.raises(UsageError, match=r"one device.*got 2"):
        trainer(tmp_path, devices=2)
    module = LinearModel()
    module.automatic_optimization = False
    with pytest.raises(UsageError, match="automatic_optimization=True"):
        trainer(tmp_path, max_steps=1).fit(module, batches())
    trainer(tmp_path, max_steps=1, val_check_interval="00:00:01:00").fit(LinearModel(), batches())
    fixed = lightning.Trainer(strategy=ProcGuardStrategy(global_batch_size=6), accumulate_grad_batches=2)
    with pytest.raises(UsageError, match=r"accumulate_grad_batches=2.*global_batch_size=6"):
        fixed.fit(LinearModel(), batches())


class Validated(Healing):
    """A module that logs a validation loss and records the steps at which it validates."""

    def __init__(self, state: Any = None) -> None:
        super().__init__(state)
        self.validated_after: list[int] = []

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.log("val_loss", 1.0)

    def on_validation_end(self) -> None:
        self.validated_after.append(self.trainer.global_step)


def test_healing_copies_the_peers_latest_validation_metrics_into_callback_metrics(tmp_path: Path) -> None:
    options = {"enable_checkpointing": False, "callbacks": [], "max_steps": 3}
    ahead = Validated()
    trainer(tmp_path, val_check_interval=1, **options).fit(ahead, batches(), batches())
    behind = trainer(tmp_path, **options)
    behind.fit(Healing(ahead.state), batches())
    assert behind.callback_metrics["val_loss"] == 1.0


def test_a_replica_that_becomes_the_writer_during_validation_logs_the_validation_metrics(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, logger = FirstReplica(monkeypatch), lightning.pytorch.loggers.CSVLogger(tmp_path, version="run")
    metrics = Path(logger.log_dir, "metrics.csv")
    metrics.parent.mkdir(parents=True)
    metrics.write_text("loss,step\n0.5,0\n")  # the CSV row that the previous writer logged

    def kill_writer(*args: Any) -> None:
        training.strategy._set_replica_index(1)
        first.ends(KILLED)

    callback = lightning.Callback()
    callback.on_validation_start = kill_writer
    options = {"enable_checkpointing": False, "num_sanity_val_steps": 0, "val_check_interval": 1}
    training = trainer(tmp_path, max_steps=1, logger=logger, callbacks=[callback], **options)
    training.fit(Validated(), batches(), batches())
    with metrics.open(newline="") as file:
        rows = [*csv.DictReader(file)]
    assert rows[0]["loss"] == "0.5"
    assert [row["val_loss"] for row in rows if row["val_loss"]] == ["1.0"]


@pytest.mark.parametrize(("limit", "steps_per_epoch"), [(4, 4), (100, SAMPLES // 3)])
def test_an_epoch_ends_when_the_data_is_exhausted_or_at_the_batch_limit(
    tmp_path: Path, limit: int, steps_per_epoch: int
) -> None:
    module = Validated()
    options = {"enable_checkpointing": False, "callbacks": [], "num_sanity_val_steps": 0}
    trainer(tmp_path, max_epochs=2, limit_train_batches=limit, **options).fit(module, batches(), batches())
    assert module.validated_after == [steps_per_epoch, 2 * steps_per_epoch]


def test_a_second_fit_with_a_higher_max_epochs_continues_with_the_next_epoch(tmp_path: Path) -> None:
    module, training = LinearModel(), trainer(tmp_path, max_epochs=2)
    training.fit(module, batches())
    training.fit_loop.max_epochs = 4
    training.fit(module, batches())
    assert (training.global_step, training.current_epoch) == (4 * SAMPLES // 3, 4)
    assert module.learned == dict.fromkeys(range(SAMPLES), 4)


def test_fit_starts_at_epoch_zero_after_validate_loaded_a_checkpoint(tmp_path: Path) -> None:
    trainer(tmp_path, max_epochs=2).fit(LinearModel(), batches())
    module, training = Validated(), trainer(tmp_path, max_epochs=2)
    training.validate(module, batches(), ckpt_path=str(tmp_path / "last.ckpt"))
    training.fit(module, batches())
    assert module.learned == dict.fromkeys(range(SAMPLES), 2)


def test_the_strategy_keeps_only_the_current_data_loader_when_loaders_are_reloaded_every_epoch(
    tmp_path: Path,
) -> None:
    class Reloading(LinearModel):
        def train_dataloader(self) -> Any:
            return batches()

        def on_train_epoch_end(self) -> None:
            kept.append(len(self.trainer.strategy._loaders))

    kept: list[int] = []
    trainer(tmp_path, max_epochs=3, reload_dataloaders_every_n_epochs=1).fit(Reloading())
    assert kept == [1, 1, 1]


class StepTimer(lightning.pytorch.callbacks.Timer):  # type: ignore[misc]
    """A timer that counts one second per step."""

    steps = 0

    def on_train_batch_end(self, trainer: Any, *args: Any) -> None:
        self.steps = trainer.global_step
        super().on_train_batch_end(trainer, *args)

    def time_elapsed(self, stage: str = "train") -> float:
        return self.steps


def test_lightnings_timer_stops_training_by_requesting_a_coordinated_stop_of_all_replicas(
    tmp_path: Path,
) -> None:
    """During ``fit()``, an expired ``Timer`` callback requests the stop through ProcGuard.

    After ``fit()``, it sets ``trainer.should_stop`` directly, as usual.
    """

    class Timed(LinearModel):
        def on_train_end(self) -> None:
            agreed.append(self.trainer.strategy.manager.should_stop())

    agreed: list[bool] = []
    timer = StepTimer(timedelta(seconds=4))
    training = trainer(tmp_path, max_epochs=-1, callbacks=[timer], enable_checkpointing=False)
    training.fit(Timed(), batches())
    assert agreed == [True]
    training.should_stop = False
    timer._check_time_remaining(training)
    assert training.should_stop, "after fit(), the timer has its original behavior"


def test_all_gather_works_in_validation_step_and_is_named_once_in_training_step(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    class AllGatherModel(LinearModel):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            return self.all_gather(super().training_step(batch, batch_idx))

        def validation_step(self, batch: Any, batch_idx: int) -> None:
            validated.append(self.all_gather(batch).tolist() == batch.tolist())

    validated: list[bool] = []
    trainer(tmp_path, max_steps=2).fit(AllGatherModel(), batches(), batches())
    assert validated[:2] == [True, True]
    (warning,) = [each for each in caplog.messages if "all_gather" in each]
    assert warning.startswith(f"{__file__}:") and "--auto-prepare without --replicas" in warning


@pytest.mark.parametrize("iterable_dataset", [False, True])
def test_with_global_batch_size_each_epoch_covers_every_sample_once_despite_discarded_steps(
    tmp_path, iterable_dataset
):
    """Each epoch ends, and validation runs, as soon as the dataset is exhausted."""
    datasets = pytest.importorskip("datasets")
    committed, attempt = [], []

    class SampleRecorder(Validated):
        def training_step(self, batch, batch_idx):
            manager = self.trainer.strategy.manager
            attempt.append(batch["x"].tolist())
            if manager.steps_begun() % 3 == 0:
                manager.report_error(RuntimeError("injected"))
            return self.layer(batch["x"][:, None] / SAMPLES).square().mean()

        def on_train_batch_end(self, *args):
            committed.extend(attempt[-2] + attempt[-1])

    data = datasets.Dataset.from_dict({"x": range(SAMPLES)})
    loader = DataLoader(data.to_iterable_dataset(3) if iterable_dataset else data, 3)
    options = {"logger": False, "enable_checkpointing": False, "num_sanity_val_steps": 0}
    module, strategy = SampleRecorder(), ProcGuardStrategy(global_batch_size=6)
    lightning.Trainer(strategy=strategy, accelerator="cpu", max_epochs=2, **options).fit(
        module, loader, batches()
    )
    assert Counter(committed[: 2 * SAMPLES]) == dict.fromkeys(range(SAMPLES), 2)
    assert module.validated_after == [5, 10]


class OneCycle(LinearModel):
    """A module whose scheduler raises an error if training exceeds ``estimated_stepping_batches``."""

    def configure_optimizers(self):
        sgd, self.total = torch.optim.SGD(self.parameters()), self.trainer.estimated_stepping_batches
        cycle = torch.optim.lr_scheduler.OneCycleLR(sgd, 0.1, total_steps=self.total)
        return [sgd], [{"scheduler": cycle, "interval": "step"}]

    def training_step(self, batch, batch_idx):
        return self.layer(batch[:, None] / SAMPLES).square().mean()

    def validation_step(self, batch, batch_idx):
        self.validated_at = self.global_step


@pytest.mark.parametrize(
    ("strategy_options", "trainer_options", "steps"),
    [
        ({}, {}, 30),
        ({}, {"accumulate_grad_batches": 4}, 8),
        ({}, {"limit_train_batches": 4, "accumulate_grad_batches": 2}, 6),
        ({"global_batch_size": 12}, {}, 8),
        ({"global_batch_size": 36}, {}, 3),
        ({"replicas": 2}, {}, 15),  # expects two replicas, but only one runs
    ],
    ids=str,
)
def test_estimated_stepping_batches_equals_the_number_of_optimizer_steps_actually_run(
    tmp_path, strategy_options, trainer_options, steps
):
    module, quiet = (
        OneCycle(),
        dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar"), False),
    )
    training = lightning.Trainer(
        strategy=ProcGuardStrategy(**strategy_options),
        accelerator="cpu",
        max_epochs=3,
        **quiet,
        **trainer_options,
    )
    training.fit(module, batches(), batches())
    assert module.total == training.global_step == module.validated_at == steps
    assert training.estimated_stepping_batches == steps


def test_a_data_loader_with_a_seeded_generator_yields_the_same_order_as_without_procguard(tmp_path):
    class Recording(OneCycle):
        def on_train_batch_start(self, batch, batch_idx):
            self.recent.append(batch.tolist())

    def shuffled():
        return DataLoader(range(SAMPLES), 3, shuffle=True, generator=torch.Generator().manual_seed(5))

    module, plain = Recording(), shuffled()
    trainer(tmp_path, max_epochs=1).fit(module, shuffled())
    assert module.recent == [batch.tolist() for batch in plain]


def test_a_grad_scaler_that_overflows_many_times_in_a_row_trains_as_in_plain_lightning() -> None:
    class Module(lightning.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.weight = torch.nn.Parameter(torch.zeros(1))

        def training_step(self, batch: Any, batch_idx: int) -> Any:
            return (self.weight.half() - batch.half() / SAMPLES).square().mean().float()

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=0.1)

    def train(strategy: Any) -> tuple[float, float]:
        module, scaler = Module(), torch.amp.GradScaler("cpu", init_scale=2.0**26)
        lightning.Trainer(
            strategy=strategy,
            accelerator="cpu",
            plugins=[MixedPrecision("16-mixed", "cpu", scaler)],
            max_steps=20,
            barebones=True,
        ).fit(module, DataLoader(range(SAMPLES), 3))
        return module.weight.item(), scaler.get_scale()

    weight, scale = train("auto")
    assert weight and scale < 2.0**20
    assert train(ProcGuardStrategy()) == (weight, scale)
