"""Fault-free scripts give their framework's own result with default settings."""

from __future__ import annotations

import random
import sys
from functools import partial

import pytest

pytest.importorskip("accelerate")
pytest.importorskip("lightning")
pytest.importorskip("transformers")

import lightning
import numpy as np
import torch
from accelerate.state import AcceleratorState, GradientState

from procguard.snapshots.directory import CheckpointDirectory
from tests.compatibility.release import LATEST, REPOSITORY, SECOND_LATEST, unpack
from tests.harness.auto_prepare import auto_prepared
from tests.no_harm import frameworks, habits, loops
from tests.no_harm.gate import assert_unchanged, printed_results, result_of

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]  # raised by the frameworks
SCRIPTS = [frameworks.with_accelerate, frameworks.with_lightning, frameworks.with_transformers]


@pytest.fixture(autouse=True)
def reset_accelerate():
    yield
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()


@pytest.mark.parametrize("habit", habits.HABITS)
@pytest.mark.parametrize("script", SCRIPTS)
def test_a_habit_changes_nothing(script, habit, tmp_path):
    assert_unchanged(script, habit, tmp_path)


@pytest.mark.parametrize("habit", [*habits.HABITS, habits.Dropout])
@pytest.mark.parametrize("script", SCRIPTS[1:])
def test_a_habit_changes_nothing_under_auto_prepare(script, habit, tmp_path):
    expected = result_of(script, habit, None)
    with auto_prepared(tmp_path):
        assert result_of(script, habit, None) == expected
    assert CheckpointDirectory(tmp_path).steps() == [habits.EPOCHS * habits.SAMPLES // habits.BATCH]


@pytest.mark.release
@pytest.mark.parametrize("release", [SECOND_LATEST, LATEST])
def test_dropout_has_the_masks_of_the_last_releases(release, job, tmp_path):
    """The manual states this difference: ProcGuard's loader leaves the global generator alone."""
    scripts = [loops.prepare_with_epochs, *SCRIPTS]
    names = [f"{each.__module__.rpartition('.')[2]}.{each.__name__}" for each in scripts]
    path = f"{unpack(release, tmp_path)}:{REPOSITORY}"
    released = job.spawn(sys.executable, "-m", "tests.no_harm.gate", "Dropout", *names, PYTHONPATH=path)
    results = [result_of(each, habits.Dropout, tmp_path / each.__name__) for each in scripts]
    assert results == printed_results(released)


@pytest.mark.parametrize("script", SCRIPTS[1:])
def test_hooks_that_only_look_at_a_transient_nan_do_not_let_it_reach_the_weights(script, tmp_path):
    class TransientNan(habits.Usual):
        def loss(self, model, inputs, targets):
            return super().loss(model, inputs, targets) * (float("nan") if self.calls == 5 else 1)

        def before_update(self):
            print(sum(int((~each.grad.isfinite()).sum()) for each in self.network.parameters()))

    expected = result_of(script, habits.Usual, None)
    expected["forward passes"] += 1
    assert result_of(script, TransientNan, tmp_path) == expected


def test_checkpoint_hooks_and_state_dicts_with_side_effects_change_nothing_under_auto_prepare(tmp_path):
    """This script writes no checkpoint of its own, so only snapshots can call these methods."""
    calls = []

    class Exports(lightning.Callback):
        def on_save_checkpoint(self, trainer, module, checkpoint):
            calls.append("export")

    class Draws(lightning.Callback):
        def state_dict(self):
            return {"id": random.random()}

        def on_save_checkpoint(self, trainer, module, checkpoint):
            calls.append("save")
            checkpoint["id"] = torch.rand(()), np.random.rand(), random.random()
            checkpoint["state_dict"].clear()
            for state in checkpoint["optimizer_states"][0]["state"].values():
                state["momentum_buffer"] = state["momentum_buffer"].half()

        def on_load_checkpoint(self, trainer, module, checkpoint):
            calls.append("load")

    class Fails(Draws):
        def state_dict(self):
            raise NotImplementedError

        def on_save_checkpoint(self, trainer, module, checkpoint):
            raise OSError("no such directory")

    class Noisy(habits.PythonAndNumpyNoise, habits.Dropout):
        pass

    script = partial(frameworks.with_lightning, callbacks=[Exports(), Fails(), Draws()])
    expected = result_of(script, Noisy, None)
    with auto_prepared(tmp_path):
        assert result_of(script, Noisy, None) == expected
    assert set(calls) == {"save"}


def test_a_save_hook_that_overwrites_the_weights_changes_nothing_under_auto_prepare(tmp_path, caplog):
    class Overwrites(lightning.Callback):
        def on_save_checkpoint(self, trainer, module, checkpoint):
            for each in checkpoint["state_dict"].values():
                each.mul_(0.5)

        def on_load_checkpoint(self, trainer, module, checkpoint):
            pass

    script = partial(frameworks.with_lightning, callbacks=[Overwrites()])
    expected = result_of(script, habits.Usual, None)
    with auto_prepared(tmp_path):
        assert result_of(script, habits.Usual, None) == expected
    assert caplog.text.count("on_save_checkpoint of Overwrites changes the weights") == 1
