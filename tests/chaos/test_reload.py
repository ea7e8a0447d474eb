"""Kill the guard during configuration reloads, using the scenario in ``reload_moments``.

The default suite kills the guard at a few points in a reload. ``-m chaos`` tries fifty points.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.chaos.reload_moments import reload_length, run_seed

MOMENTS = 50
FEW = (1, 13)


@pytest.fixture(scope="module")
def reload_s(tmp_path_factory: pytest.TempPathFactory) -> float:
    """Measure the duration of a reload on this machine."""
    return reload_length(tmp_path_factory.mktemp("reload"))


@pytest.mark.parametrize("seed", FEW)
def test_exactly_the_configured_workers_run_after_the_guard_is_killed_during_a_reload(
    tmp_path: Path, seed: int, reload_s: float
) -> None:
    run_seed(tmp_path, seed, reload_s)


@pytest.mark.chaos
@pytest.mark.parametrize("seed", range(MOMENTS))
def test_exactly_the_configured_workers_run_at_any_guard_kill_time(
    tmp_path: Path, seed: int, reload_s: float
) -> None:
    run_seed(tmp_path, seed, reload_s)
