"""Kill and restart the guard, ProcGuard's process supervisor, while it recovers from worker crashes.

A task is a named unit of work that the guard assigns to a worker. Afterward, every task must be on exactly
one live worker. The seed determines when the guard is killed.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.chaos.guard_moments import ALL_RULES, RecoveryOptions, recovery_duration, run_seed

pytestmark = pytest.mark.slow

MOMENTS = 50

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


@pytest.mark.release
@pytest.mark.parametrize("seed", range(MOMENTS))
@pytest.mark.parametrize("recovery_options", ALL_RULES, ids=str)
def test_no_task_is_lost_or_duplicated_for_guard_kill_times_that_span_the_whole_recovery(
    tmp_path: Path, recovery_options: RecoveryOptions, seed: int, measure_recovery_duration: RecoveryDuration
) -> None:
    run_seed(tmp_path, recovery_options, seed, measure_recovery_duration(recovery_options))
