"""Control of a remote worker while the guard, the remote agent or the network between them fails.

The guard is ProcGuard's process supervisor. The remote agent runs a worker on the guard's behalf. Around each
fault, the worker receives a command (start, stop, restart or signal) or crashes. It must end up in the last
requested state and never run twice concurrently, and the guard must receive all of its output.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.chaos.launcher_moments import FAULTS_PER_SEED, Kind, run_seed

pytestmark = pytest.mark.slow

MOMENTS = 50


@pytest.mark.release
@pytest.mark.parametrize("seed", range(MOMENTS // FAULTS_PER_SEED))
@pytest.mark.parametrize("kind", Kind, ids=lambda kind: kind.value)
def test_no_command_or_worker_output_is_lost_when_the_guard_agent_or_network_fails(
    tmp_path: Path, kind: Kind, seed: int
) -> None:
    run_seed(tmp_path, kind, seed)
