"""Under ``--auto-prepare``, a Lightning script keeps its signal handlers, its files and its freedoms."""

from __future__ import annotations

import copy
import pickle  # noqa: TID251  # scripts pickle their trainers
import shutil
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

pytest.importorskip("lightning")

import fsspec
import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch.utils.data import DataLoader

from procguard.adapters.auto import auto_prepare
from tests.harness.auto_prepare import auto_prepared

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(()))

    def training_step(self, batch):
        loss = (self.weight * batch).square().mean()
        self.log("loss", loss, on_step=False, on_epoch=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)


def fit(module, directory, epochs=1, **arguments):
    defaults = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    with auto_prepared(directory):
        trainer = lightning.Trainer(accelerator="cpu", max_epochs=epochs, **defaults | arguments)
        trainer.fit(module, DataLoader(torch.ones(4)))
    return module


class Copies(Module):
    def on_fit_start(self):
        for duplicate in copy.deepcopy(self.trainer), pickle.loads(pickle.dumps(self.trainer)):
            assert duplicate.fit_loop.setup_data.__self__ is duplicate.fit_loop

    def on_train_end(self):
        duplicate = copy.deepcopy(self.trainer.precision_plugin)
        assert duplicate._after_closure.__self__ is duplicate


def test_a_copy_of_the_trainer_has_none_of_the_wrappers(tmp_path):
    assert fit(Copies(), tmp_path).weight.item() == pytest.approx(0.9**4)


def test_a_module_without_an_optimizer_is_resumed(tmp_path):
    class Counts(Module):
        def training_step(self, batch):
            self.weight.data += 1
            calls.append(self.current_epoch)

        def configure_optimizers(self):
            return None

    calls = []
    assert [fit(Counts(), tmp_path, epochs).weight.item() for epochs in (1, 2)] == [5, 9]
    assert calls == [0] * 4 + [1] * 4


def test_the_scripts_handler_runs_after_the_checkpoint_of_a_stop(tmp_path):
    class Preempted(Module):
        def on_train_batch_start(self, batch, index):
            if index == 1:
                signal.raise_signal(signal.SIGTERM)

    def handler(*_):
        found.extend(path.name for path in tmp_path.glob("step-*"))
        sys.exit(0)

    found = []
    before = signal.signal(signal.SIGTERM, handler)
    try:
        with pytest.raises(SystemExit, match="143"):
            fit(Preempted(), tmp_path)
    finally:
        signal.signal(signal.SIGTERM, before)
    assert found == ["step-000000002.dcp"]


@pytest.mark.parametrize("is_copy", [True, False])
def test_only_the_job_itself_continues_its_models_and_logs(tmp_path, is_copy):
    def train(run, models, epochs):
        best = ModelCheckpoint(output / models, monitor="loss", save_last=True)
        fit(
            Module(),
            tmp_path / run,
            epochs,
            callbacks=[best],
            logger=CSVLogger(output),
            enable_checkpointing=True,
        )
        return {path: path.read_bytes() for path in output.rglob("*") if path.is_file()}

    output = tmp_path / "output"
    before = train("original", "first", 2)
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    after = train("copy" if is_copy else "original", "second", 3)
    assert (before.items() <= after.items()) == is_copy
    assert output / ("second" if is_copy else "first") / "epoch=2-step=12.ckpt" in after


def test_a_copy_keeps_the_originals_best_model_on_a_remote_file_system(tmp_path):
    def train(run, epochs):
        best = ModelCheckpoint(f"memory://{tmp_path}/{run}", monitor="loss")
        fit(Module(), tmp_path / run, epochs, callbacks=[best], enable_checkpointing=True)

    train("original", 2)
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    train("copy", 4)
    names = [name.removeprefix(str(tmp_path)) for name in fsspec.filesystem("memory").find(str(tmp_path))]
    assert names == ["/copy/epoch=3-step=16.ckpt", "/original/epoch=1-step=8.ckpt"]


def test_a_thread_can_train(tmp_path):
    with ThreadPoolExecutor() as pool:
        assert pool.submit(fit, Module(), tmp_path).result().weight.item() == pytest.approx(0.9**4)


def test_a_stop_signal_during_a_nested_training_is_not_a_success(tmp_path):
    class Probe(Module):
        def on_train_batch_start(self, *_):
            signal.raise_signal(signal.SIGTERM)

    class Outer(Module):
        def on_train_epoch_end(self):
            lightning.Trainer(accelerator="cpu", max_epochs=1, barebones=True).fit(
                Probe(), DataLoader(torch.ones(4))
            )

    before = signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    try:
        with pytest.raises(SystemExit, match="143"):
            fit(Outer(), tmp_path, 2)
    finally:
        signal.signal(signal.SIGTERM, before)


def test_a_retry_of_a_first_step_does_not_resume_the_failed_training_before_it(tmp_path):
    def train(module, fails_at=None):
        class Fails(lightning.Callback):
            def on_train_batch_start(self, trainer, *_):
                if trainer.global_step == fails_at:
                    raise ArithmeticError

        trainer = lightning.Trainer(accelerator="cpu", max_epochs=1, barebones=True, callbacks=[Fails()])
        with suppress(ArithmeticError):
            trainer.fit(module, DataLoader(torch.ones(4)))

    retried = Module()
    retried.weight.data.fill_(2)
    with auto_prepared(tmp_path):
        auto_prepare(checkpoint_dir=tmp_path, checkpoint_every=1)
        train(Module(), fails_at=3)
        train(retried, fails_at=0)
        train(retried)
    assert retried.weight.item() == pytest.approx(2 * 0.9**4)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_finished_fold_keeps_a_best_model_whose_file_has_changed(tmp_path, is_deleted):
    def best_weight(batches):
        best = ModelCheckpoint(tmp_path / "models", "best", monitor="loss", enable_version_counter=False)
        trainer = lightning.Trainer(accelerator="cpu", max_epochs=1, logger=False, callbacks=[best])
        trainer.fit(Module(), DataLoader(torch.ones(batches)))
        weight = Module.load_from_checkpoint(best.best_model_path).weight.item()
        if is_deleted:
            shutil.rmtree(tmp_path / "models", ignore_errors=True)
        return weight

    for _ in range(2):
        with auto_prepared(tmp_path / "run"):
            assert [best_weight(3), best_weight(5)] == pytest.approx([0.9**3, 0.9**5])
