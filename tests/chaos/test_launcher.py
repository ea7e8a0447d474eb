"""Inject faults into the guard, the remote agent (launcher) or the network between them.

The scenario is in ``launcher_moments``. The default suite runs one seed. ``-m chaos`` runs fifty faults of
each kind.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.chaos.launcher_moments import FAULTS_PER_SEED, Kind, run_seed

MOMENTS = 50


def test_no_command_or_output_is_lost_when_the_remote_agent_is_killed(tmp_path: Path) -> None:
    run_seed(tmp_path, Kind.LAUNCHER, seed=1000)


@pytest.mark.chaos
@pytest.mark.parametrize("seed", range(MOMENTS // FAULTS_PER_SEED))
@pytest.mark.parametrize("kind", Kind, ids=lambda kind: kind.value)
def test_no_command_or_output_is_lost_under_any_fault(tmp_path: Path, kind: Kind, seed: int) -> None:
    run_seed(tmp_path, kind, seed)
