"""Kill and restart the guard, ProcGuard's process supervisor, while it recovers from worker crashes.

A task is a named unit of work that the guard assigns to a worker. Afterward, every task must be on exactly
one live worker. The seed determines when the guard is killed. The default suite tries a few kill times, and
``-m chaos`` tries fifty for each combination of recovery options.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.chaos.guard_moments import ALL_RULES, RecoveryOptions, recovery_duration, run_seed

MOMENTS = 50
FEW = [(ALL_RULES[0], 5), (ALL_RULES[3], 22), (ALL_RULES[0], 40)]

RecoveryDuration = Callable[[RecoveryOptions], float]


@pytest.fixture(scope="module")
def measure_recovery_duration(tmp_path_factory: pytest.TempPathFactory) -> RecoveryDuration:
    """Return a function that measures the recovery duration once per set of options."""
    measured: dict[RecoveryOptions, float] = {}

    def length(recovery_options: RecoveryOptions) -> float:
        if recovery_options not in measured:
            measured[recovery_options] = recovery_duration(tmp_path_factory.mktemp("chain"), recovery_options)
        return measured[recovery_options]

    return length


@pytest.mark.parametrize(("recovery_options", "seed"), FEW, ids=str)
def test_no_task_is_lost_or_duplicated_when_the_guard_is_killed_during_a_recovery(
    tmp_path: Path, recovery_options: RecoveryOptions, seed: int, measure_recovery_duration: RecoveryDuration
) -> None:
    run_seed(tmp_path, recovery_options, seed, measure_recovery_duration(recovery_options))


@pytest.mark.chaos
@pytest.mark.parametrize("seed", range(MOMENTS))
@pytest.mark.parametrize("recovery_options", ALL_RULES, ids=str)
def test_no_task_is_lost_or_duplicated_for_guard_kill_times_that_span_the_whole_recovery(
    tmp_path: Path, recovery_options: RecoveryOptions, seed: int, measure_recovery_duration: RecoveryDuration
) -> None:
    run_seed(tmp_path, recovery_options, seed, measure_recovery_duration(recovery_options))
