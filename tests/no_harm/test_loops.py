"""Fault-free scripts with their own loop give plain PyTorch's result with default settings."""

from __future__ import annotations

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed")

from tests.harness.job import PROCGUARD_RUN
from tests.no_harm import habits, loops
from tests.no_harm.gate import assert_unchanged, printed_results, result_of


@pytest.mark.parametrize("habit", habits.HABITS)
@pytest.mark.parametrize(
    "script", [loops.prepare_with_epochs, loops.prepare_with_counted_steps, loops.checkpointer]
)
def test_a_habit_changes_nothing(script, habit, tmp_path):
    assert_unchanged(script, habit, tmp_path)


def test_overflows_in_the_first_steps_change_nothing(tmp_path):
    assert_unchanged(loops.prepare_with_overflows, habits.OwnCounter, tmp_path)


def test_dropout_changes_nothing_with_a_checkpointer(tmp_path):
    assert_unchanged(loops.checkpointer, habits.Dropout, tmp_path)


@pytest.mark.slow
def test_a_long_pause_changes_nothing_under_the_launcher(job):
    script = "-m", "tests.no_harm.gate", "LongPause", "loops.prepare_with_epochs"
    launcher = job.spawn(*PROCGUARD_RUN, "--replicas=1", *script)
    assert printed_results(launcher) == [result_of(loops.prepare_with_epochs, habits.Usual, None)]
