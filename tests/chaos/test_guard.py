"""Kill the guard during recoveries, using the scenario in ``guard_moments``.

The default suite kills the guard at a few points in a recovery. ``-m chaos`` tries fifty points for each set
of options.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.chaos.guard_moments import ALL_RULES, Rules, recovery_duration, run_seed

MOMENTS = 50
FEW = [(ALL_RULES[0], 5), (ALL_RULES[3], 22), (ALL_RULES[0], 40)]

RecoveryDuration = Callable[[Rules], float]


@pytest.fixture(scope="module")
def duration_of(tmp_path_factory: pytest.TempPathFactory) -> RecoveryDuration:
    """Return a function that measures the recovery duration once per set of options."""
    measured: dict[Rules, float] = {}

    def length(rules: Rules) -> float:
        if rules not in measured:
            measured[rules] = recovery_duration(tmp_path_factory.mktemp("chain"), rules)
        return measured[rules]

    return length


@pytest.mark.parametrize(("rules", "seed"), FEW, ids=str)
def test_no_task_is_lost_or_duplicated_when_the_guard_is_killed_during_a_recovery(
    tmp_path: Path, rules: Rules, seed: int, duration_of: RecoveryDuration
) -> None:
    run_seed(tmp_path, rules, seed, duration_of(rules))


@pytest.mark.chaos
@pytest.mark.parametrize("seed", range(MOMENTS))
@pytest.mark.parametrize("rules", ALL_RULES, ids=str)
def test_no_task_is_lost_or_duplicated_at_any_guard_kill_time(
    tmp_path: Path, rules: Rules, seed: int, duration_of: RecoveryDuration
) -> None:
    run_seed(tmp_path, rules, seed, duration_of(rules))
