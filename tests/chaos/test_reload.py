"""A guard is killed while it reloads its configuration file, and is then restarted.

The guard is ProcGuard's process supervisor. After the restart, it must run exactly the workers in the new
configuration, without duplicates. The seed determines when the guard is killed. ``reload_moments.py``
implements the scenario.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.chaos.reload_moments import reload_length, run_seed

pytestmark = pytest.mark.slow

MOMENTS = 50


@pytest.fixture(scope="module")
def reload_duration_s(tmp_path_factory: pytest.TempPathFactory) -> float:
    """Return the duration of a configuration reload on this machine, in seconds."""
    return reload_length(tmp_path_factory.mktemp("reload"))


@pytest.mark.release
@pytest.mark.parametrize("seed", range(MOMENTS))
def test_exactly_the_configured_workers_run_wherever_in_a_reload_the_guard_is_killed(
    tmp_path: Path, seed: int, reload_duration_s: float
) -> None:
    run_seed(tmp_path, seed, reload_duration_s)
