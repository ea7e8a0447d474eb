"""Stopping and resuming Lightning, Transformers and Accelerate jobs that use ProcGuard's checkpoints.

With the ``checkpoint_dir`` option, ProcGuard saves checkpoints and resumes from the latest one automatically.
"""

from __future__ import annotations

import signal
from contextlib import closing

import pytest

pytest.importorskip("lightning")
pytest.importorskip("transformers")
pytest.importorskip("accelerate")

import lightning
import torch
import transformers

from procguard.adapters.accelerate import Accelerator
from procguard.adapters.lightning import ProcGuardStrategy
from procguard.adapters.torch.replicas.manager.training_manager import TrainingManager
from procguard.adapters.transformers import ProcGuardTrainer
from procguard.errors import UsageError
from procguard.snapshots import keeper
from procguard.snapshots.directory import CheckpointDirectory
from tests.adapters import framework_checkpoints, framework_scripts
from tests.adapters.torch.checkpointing import trainer
from tests.adapters.torch.checkpointing.runs import Runs, assert_equals_reference, exported
from tests.harness.forkserver import ForkServer

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]  # raised by the frameworks
FRAMEWORKS = pytest.mark.parametrize("framework", ["lightning", "transformers", "accelerate"])


class Crash(Exception):
    pass


def at(step, action):
    """Return a callback that calls ``action(manager)`` when training is at ``step``."""
    return lambda manager: manager.current_step() == step and action(manager)


def crash(manager):
    raise Crash


def assert_trained(directory, steps):
    """Check that the checkpoint of step ``steps`` matches the same number of steps in plain PyTorch."""
    assert_equals_reference(CheckpointDirectory(directory / "checkpoints").dir_of(steps), steps, prefix="net")


@FRAMEWORKS
def test_by_default_a_nan_gradient_never_reaches_the_weights_and_states_are_compared(tmp_path, framework):
    """The third loss is NaN. Its step is repeated, so the result equals that of plain PyTorch."""
    factors, mse_loss, checks = [1.0, 1.0, float("nan")], torch.nn.functional.mse_loss, []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            torch.nn.functional,
            "mse_loss",
            lambda *pair: mse_loss(*pair) * (factors.pop(0) if factors else 1),
        )
        train = getattr(framework_checkpoints, f"with_{framework}")
        train(tmp_path, 4, lambda manager: checks.append(manager._state_check.is_due(1000)))
    assert not factors and set(checks) == {True}
    assert_trained(tmp_path, 4)


@FRAMEWORKS
def test_an_export_has_the_keys_and_weights_of_the_users_model(tmp_path, framework):
    getattr(framework_checkpoints, f"with_{framework}")(tmp_path, 2, lambda manager: None)
    expected = torch.nn.ModuleDict({"net": trainer.reference(2)[0]}).state_dict()
    torch.testing.assert_close(exported(tmp_path / "checkpoints"), expected, rtol=1e-9, atol=1e-12)


@FRAMEWORKS
def test_a_misspelled_option_is_rejected_with_the_right_name(tmp_path, framework):
    with pytest.raises(UsageError, match=r"'checkpoint_evry'.*checkpoint_every"):
        getattr(framework_checkpoints, f"with_{framework}")(tmp_path, 1, None, checkpoint_evry=1)


@FRAMEWORKS
def test_rerunning_a_finished_job_trains_more_steps_only_if_its_step_limit_is_raised(tmp_path, framework):
    train, first = getattr(framework_checkpoints, f"with_{framework}"), 1
    for steps in (3, 3, 5, 5, 7, 15):
        assert train(tmp_path, steps, lambda manager: None) == list(range(first, steps + 1))
        assert_trained(tmp_path, steps)
        first = steps + 1


@FRAMEWORKS
@pytest.mark.parametrize("step", [4, 6, 8])
def test_a_crashed_job_resumes_from_an_in_memory_snapshot(tmp_path, monkeypatch, framework, step):
    """A rerun continues at the ``step`` that crashed, and ends with the same weights as plain PyTorch."""
    train = getattr(framework_checkpoints, f"with_{framework}")
    with closing(keeper.SnapshotKeeper()) as node:
        monkeypatch.setenv(keeper.SOCKET_ENV_VAR, node.environment[keeper.SOCKET_ENV_VAR])
        with pytest.raises(Crash):
            train(tmp_path, 12, at(step, crash), snapshot_every=1)
        assert train(tmp_path, 12, lambda manager: None, snapshot_every=1) == list(range(step, 13))
    assert_trained(tmp_path, 12)


def test_resuming_with_accelerate_does_not_repeat_the_lr_scheduler_steps_of_completed_epochs(tmp_path):
    for run, epochs in enumerate((2, 4, 4)):
        accelerator = Accelerator(cpu=True, step_scheduler_with_optimizer=False, checkpoint_dir=tmp_path)
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        loader = torch.utils.data.DataLoader(torch.ones(4, 1), 2)
        model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
        for _ in range(epochs):
            for batch in loader:
                optimizer.zero_grad()
                accelerator.backward(model(batch).sum())
                optimizer.step()
            scheduler.step()
        accelerator.save_state(tmp_path / f"final-{run}")
        accelerator.end_training()
        assert (tmp_path / f"final-{run}").is_dir()
        assert scheduler.get_last_lr() == [0.5**epochs]


def test_transformers_does_not_call_on_epoch_end_when_stopped_mid_epoch(tmp_path, monkeypatch):
    """A run that is stopped mid-epoch and then resumed calls ``on_epoch_end`` only at the real epoch ends."""
    ended = []
    monkeypatch.setattr(
        transformers.DefaultFlowCallback,
        "on_epoch_end",
        lambda self, args, state, control, **others: ended.append(state.global_step),
    )
    with pytest.raises(SystemExit):
        framework_checkpoints.with_transformers(tmp_path, 10, at(2, lambda manager: manager.request_stop()))
    framework_checkpoints.with_transformers(tmp_path, 10, lambda manager: None)
    assert ended == [5, 10]


def decaying_with_lightning(directory, stop_at, use_procguard):
    """Train with a per-epoch learning rate decay and EMA weight averaging, and return the weights."""
    layer, data = framework_scripts.regression()

    class Module(lightning.LightningModule):
        def on_train_epoch_start(self):
            self.trainer.optimizers[0].param_groups[0]["lr"] *= 0.8

        def training_step(self, batch, batch_idx):
            if self.global_step == stop_at:
                self.trainer.strategy.manager.request_stop()
            return (self.layer(batch[0]) - batch[1]).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    module = Module()
    module.layer = layer
    lightning.Trainer(
        strategy=ProcGuardStrategy(checkpoint_dir=directory) if use_procguard else "auto",
        accelerator="cpu",
        max_epochs=4,
        callbacks=[lightning.pytorch.callbacks.EMAWeightAveraging(decay=0.9)],
        **dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar"), False),
    ).fit(module, torch.utils.data.DataLoader(data, 8))
    return framework_scripts.flat(module)


def decaying_with_transformers(directory, stop_at, use_procguard):
    """Train with a per-epoch momentum decay.

    Return the mean loss, a callback's step count and the weights.
    """
    layer, data = framework_scripts.regression()

    class Model(torch.nn.Module):
        def forward(self, inputs, labels):
            if trainer.state.global_step == stop_at:
                trainer.manager.request_stop()
            return {"loss": (self.layer(inputs) - labels).square().mean() + self.penalty}

    model, warmup = Model(), framework_scripts.Warmup()
    model.layer = layer
    quiet = {"use_cpu": True, "report_to": [], "disable_tqdm": True, "save_strategy": "no"}
    trainer = (ProcGuardTrainer if use_procguard else transformers.Trainer)(
        model,
        transformers.TrainingArguments(
            directory, max_steps=16, train_sampling_strategy="sequential", **quiet
        ),
        train_dataset=[{"inputs": inputs, "labels": labels} for inputs, labels in data],
        optimizers=(torch.optim.SGD(model.parameters(), 0.1, momentum=0.9), None),
        callbacks=[warmup],
        **({"checkpoint_dir": directory / "checkpoints"} if use_procguard else {}),
    )
    return [trainer.train().training_loss, warmup.steps, *framework_scripts.flat(model)]


@pytest.mark.parametrize("train", [decaying_with_lightning, decaying_with_transformers])
@pytest.mark.parametrize("stop_at", [4, 6, 7])
def test_a_stopped_and_resumed_run_with_epoch_start_hooks_matches_an_uninterrupted_run(
    tmp_path, train, stop_at
):
    """The final weights match those of an uninterrupted run without ProcGuard.

    An epoch-start hook decays the learning rate or momentum, so it must not run again on resume. The EMA of
    the weights (Lightning) and the mean training loss (Transformers) must also carry over.
    """
    with pytest.raises(SystemExit):
        train(tmp_path, stop_at, use_procguard=True)
    assert train(tmp_path, None, use_procguard=True) == pytest.approx(
        train(tmp_path, None, use_procguard=False)
    )


def test_the_job_is_not_marked_finished_when_lightnings_sigterm_handler_stops_training(tmp_path, monkeypatch):
    """ProcGuard's training manager is shut down with ``finished=False``."""
    stated, shutdown = [], TrainingManager.shutdown
    monkeypatch.setattr(
        TrainingManager, "shutdown", lambda self, finished: stated.append(finished) or shutdown(self)
    )
    terminate = at(2, lambda manager: signal.raise_signal(signal.SIGTERM))
    handler = signal.getsignal(signal.SIGTERM)
    try:
        with pytest.raises(SystemExit):
            framework_checkpoints.with_lightning(tmp_path, 10, terminate, stop_signals=())
    finally:
        signal.signal(signal.SIGTERM, handler)
    assert stated == [False]


@pytest.fixture(scope="module")
def forkserver():
    with closing(ForkServer(framework_checkpoints.__name__)) as forkserver:
        yield forkserver


@pytest.mark.release
@pytest.mark.parametrize(
    ("framework", "options"),
    [("lightning", {"fsdp": True}), ("transformers", {}), ("accelerate", {"fsdp": True})],
)
def test_a_job_stopped_by_sigterm_on_two_ranks_resumes_on_three(forkserver, tmp_path, framework, options):
    """The checkpoints at the stop and at the end both match the weights of plain PyTorch training."""
    runs = Runs(forkserver, tmp_path)
    try:
        runs.run(framework, "12", "2", code=143, **options)
        (stopped,) = runs.checkpoints.steps()
        assert_trained(tmp_path, stopped)
        runs.run(framework, "12", "0", ranks=3, **options)
    finally:
        runs.kill()
    assert_trained(tmp_path, 12)
