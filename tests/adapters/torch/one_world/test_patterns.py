"""Each way of keeping state survives two stops with each front end, and gives the plain script's weights."""

from __future__ import annotations

import logging
import re
from contextlib import nullcontext

import pytest

pytest.importorskip("torch")

import torch
from torch.utils.data import DataLoader

from procguard.adapters.torch import Checkpointer
from tests.adapters.torch.one_world import trainers
from tests.adapters.torch.one_world.patterns import PATTERNS, Pattern
from tests.harness.auto_prepare import auto_prepared
from tests.harness.devices import DEVICE, ON_GPU, select_device, to_device

STEPS = 10
ROWS = [{"x": torch.arange(4.0).add(index).sin(), "labels": torch.ones(1)} for index in range(STEPS)]


@pytest.fixture(autouse=True)
def device():
    select_device()


def with_checkpointer(model, after_step, directory, scratch):
    optimizer = model.optimizer()
    with Checkpointer(directory, model, optimizer) if directory else nullcontext() as saver:
        for step in range(saver.step if saver else 0, STEPS):
            optimizer.zero_grad()
            model(**to_device(ROWS[step]))["loss"].backward()
            optimizer.step()
            after_step(step + 1, lambda: saver)
            if saver:
                saver.end_step()


def with_lightning(model, after_step, directory, scratch):
    lightning = pytest.importorskip("lightning")

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def on_train_batch_end(self, *_):
            after_step(self.global_step, lambda: self.trainer.strategy.manager)

        def configure_optimizers(self):
            return self.model.optimizer()

    (module := Module()).model = model
    with auto_prepared(directory) if directory else nullcontext():
        lightning.Trainer(accelerator=DEVICE, devices=1, max_epochs=1, barebones=True).fit(
            module, DataLoader(ROWS)
        )


def with_transformers(model, after_step, directory, scratch):
    transformers = pytest.importorskip("transformers")

    class Callback(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            after_step(state.global_step, lambda: trainer.manager)

    options = {"use_cpu": not ON_GPU, "save_strategy": "no", "disable_tqdm": True, "report_to": []}
    arguments = transformers.TrainingArguments(
        scratch, num_train_epochs=1, per_device_train_batch_size=1, **options
    )
    if ON_GPU:
        arguments._n_gpu = 1  # the Trainer would use DataParallel on all emulated GPUs
    with auto_prepared(directory) if directory else nullcontext():
        optimizers = model.optimizer(), None
        trainer = transformers.Trainer(
            model, arguments, train_dataset=ROWS, optimizers=optimizers, callbacks=[Callback]
        )
        trainer.train()


def run(front_end, pattern, directory, scratch, stop_at=None):
    """Return the weights, and the steps that were trained."""
    if front_end is with_lightning:
        pytest.importorskip("lightning")  # its import draws random numbers, so it must precede the seed
    model, steps = pattern(), []

    def after_step(step, get_stoppable):
        steps.append(step)
        model.after_step(step)
        if step == stop_at:
            get_stoppable().request_stop()

    with pytest.raises(SystemExit, match="143") if stop_at else nullcontext():
        front_end(model, after_step, directory, scratch)
    return [(name, each.tolist()) for name, each in model.state_dict().items()], steps


FRAMEWORK = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]
FRONT_ENDS = pytest.mark.parametrize(
    "front_end",
    [
        with_checkpointer,
        *(pytest.param(each, marks=FRAMEWORK) for each in (with_lightning, with_transformers)),
    ],
)


@pytest.mark.parametrize("pattern", PATTERNS)
@FRONT_ENDS
def test_a_pattern_survives_two_stops(front_end, pattern, tmp_path, caplog):
    expected, _ = run(front_end, pattern, None, tmp_path)
    steps = []
    for stop_at in (3, 6, None):
        weights, trained = run(front_end, pattern, tmp_path / "run", tmp_path, stop_at)
        steps += trained
    assert steps == list(range(1, STEPS + 1))
    assert weights == expected
    warnings = [
        each for each in caplog.records if each.levelno >= logging.WARNING and "procguard" in each.name
    ]
    is_routine = re.compile(r"Resuming from|Resuming also restores|Resumed from step \d+\. ").match
    assert all(is_routine(each.getMessage()) for each in warnings), caplog.text


@FRONT_ENDS
def test_a_resume_names_what_it_cannot_restore_and_what_it_cannot_examine(front_end, tmp_path, caplog):
    class Opaque(Pattern):
        def set_up(self):
            self.schedule, self.late = iter(range(100)), None

        def after_step(self, step):
            self.late = self.late or iter(range(step))

    run(front_end, Opaque, tmp_path / "run", tmp_path, stop_at=3)
    run(front_end, Opaque, tmp_path / "run", tmp_path)
    assert re.search(r"cannot be restored: [\w.]*model\.late\.", caplog.text)
    assert re.search(r"as the script created them: [\w.]*model\.schedule \(range_iterator\)\.", caplog.text)


def test_a_checkpointer_that_was_closed_after_an_evaluation_continues_in_training_mode(tmp_path):
    for _ in range(2):
        with Checkpointer(tmp_path, model := Pattern(), model.optimizer()) as saver:
            assert all(each.training for each in model.modules())
            model.eval()
            saver.end_step()
    assert saver.step == 2


def test_a_module_in_the_state_of_a_checkpointer_keeps_its_attributes(tmp_path):
    for _ in range(2):
        (metric := torch.nn.Module()).total = torch.zeros((), device=DEVICE)
        with Checkpointer(tmp_path, state={"metric": metric}) as saver:
            metric.total = metric.total + 1
            saver.end_step()
    assert metric.total == 2


def test_a_checkpointer_lets_a_model_rebuild_a_cache_that_cannot_be_saved(tmp_path):
    class Cached(Pattern):
        def set_up(self):
            self.cached_length, self.cache = 0, None

        def factor(self):
            if self.cached_length != 4:
                self.cached_length, self.cache = 4, torch.eye(4).to_sparse()
            return self.cache.sum() / 4

    expected, _ = run(with_checkpointer, Cached, None, tmp_path)
    run(with_checkpointer, Cached, tmp_path / "run", tmp_path, stop_at=3)
    assert run(with_checkpointer, Cached, tmp_path / "run", tmp_path) == (expected, list(range(4, STEPS + 1)))


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore")
def test_the_launcher_counts_each_step_once_if_a_trainer_fits_twice(tmp_path, monkeypatch):
    monkeypatch.setattr("procguard.adapters.torch.one_world.session.report_progress", (steps := []).append)
    pytest.importorskip("lightning")
    with auto_prepared(tmp_path):
        trainer = trainers.with_lightning(tmp_path)
        trainer.fit_loop.max_epochs = 2
        trainer.fit(trainer.lightning_module, trainer.train_dataloader, trainer.val_dataloaders)
        trainers.with_lightning(tmp_path)
    assert steps == list(range(1, 3 * trainers.STEPS + 1))
