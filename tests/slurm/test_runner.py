"""The runner (``procguard slurm``), which submits one Slurm job per replica, on a real Slurm cluster."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.harness.process import REPOSITORY
from tests.harness.waiting import DEADLINE_S, until
from tests.slurm.cluster import Cluster

pytestmark = pytest.mark.integration

SCRIPT = """\
#!/bin/bash
#SBATCH --output=/dev/null
[[ $REPLICA_GROUP_ID/$NUM_REPLICA_GROUPS/$PROCGUARD_LIGHTHOUSE == ?/3/lighthouse:29510 ]] || exit 93
[[ $REPLICA_GROUP_ID == 2 ]] && exit 93
if [[ $REPLICA_GROUP_ID == 1 && ! -e tried ]]; then
    touch tried
    kill -9 $$
fi
touch "runs-$REPLICA_GROUP_ID"
until [[ -e finished ]]; do sleep 0.1; done
"""

Start = Callable[..., "subprocess.Popen[bytes]"]


@pytest.fixture
def start_runner(cluster: Cluster, tmp_path: Path) -> Iterator[Start]:
    """Yield a function that starts the runner with three replicas and the given options."""
    (tmp_path / "replica.sbatch").write_text(SCRIPT, encoding="utf-8")
    started = []

    def run(*options: str) -> subprocess.Popen[bytes]:
        command = [
            "slurm",
            "run",
            "--replicas=3",
            "--interval=0.3",
            "--lighthouse=lighthouse:29510",
            *options,
        ]
        with (tmp_path / "log").open("w") as log:
            running = subprocess.Popen(
                [
                    sys.executable,
                    "-m",
                    "procguard.main",
                    *command,
                    f"--name={tmp_path.name}",
                    "replica.sbatch",
                ],
                cwd=tmp_path,
                env={**cluster.environment, "PYTHONPATH": str(REPOSITORY)},
                stderr=log,
            )
        started.append(running)
        return running

    yield run
    (tmp_path / "finished").touch()
    for running in started:
        running.kill()
        running.wait()


def test_runner_resubmits_a_killed_job_and_a_restarted_runner_monitors_the_jobs_to_completion(
    start_runner: Start, tmp_path: Path
) -> None:
    log = tmp_path / "log"
    first = start_runner()
    until((tmp_path / "runs-0").exists)
    until((tmp_path / "runs-1").exists)
    first.send_signal(signal.SIGTERM)
    assert first.wait(DEADLINE_S) == 143
    assert "restart in 0 s: FAILED, exit code 137" in log.read_text()
    assert "The jobs are still running. Rerun this command to resume monitoring" in log.read_text()
    second = start_runner()
    until(lambda: "exit code 93" in log.read_text())
    assert "Replica 0 is already running" in log.read_text()
    (tmp_path / "finished").touch()
    assert second.wait(DEADLINE_S) == 0
    assert "succeeded: training is complete" in log.read_text()


def test_runner_with_cancel_on_exit_cancels_its_jobs_when_it_receives_sigterm(
    start_runner: Start, cluster: Cluster, tmp_path: Path
) -> None:
    runner = start_runner("--cancel-on-exit")
    until((tmp_path / "runs-0").exists)
    runner.send_signal(signal.SIGTERM)
    assert runner.wait(DEADLINE_S) == 143
    until(lambda: cluster.run("squeue", "-h", f"--name={tmp_path.name}-0") == "")
