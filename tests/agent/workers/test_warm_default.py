"""A job with snapshots restarts warm by default, and is retried cold if that changes anything."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from procguard.lighthouse.lease import read_lease
from tests.harness.ports import reserve_ports

pytest.importorskip("torch")
pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).with_name("warm_script.py").read_text()
OPTIONS = "--checkpoint-dir=run1", "--max-restarts=1", "--log-dir=logs"
LAUNCHER = """
import os, sys
from procguard.agent.command_line.cli import main
from procguard.agent.workers import warm_policy, warm_restarts

# Other tests compete for the CPU and the memory.
warm_policy.BUSY_SHARE, warm_restarts.spare_bytes = 0.8, lambda *_: 1 << 40
if "hangs" in sys.argv or "polls" in sys.argv:
    os.environ["PROCGUARD_TIMEOUT_SEC"] = "30"
main()
"""
REASONS = {
    "differs": "repeated step differs",
    "fails": "exit code 1",
    "variable": "changed PYTORCH_JIT",
    "hangs": "no progress",
    "polls": "no progress",
}
FIRST, WARM, COLD = [False, 0, 0], [True, 1, 2], [False, 1, 2]
"""Whether an attempt is warm, its restart count, and the step from which it resumes."""


def launch(job, habit, *options, standbys=1):
    launcher = sys.executable, "-c", LAUNCHER
    return job.launch(SCRIPT, *OPTIONS, *options, arguments=(habit, str(standbys)), launcher=launcher)


def attempts(job, rank=0):
    starts = list(map(json.loads, (job.directory / f"starts-{rank}").read_text().splitlines()))
    assert all(start[3] == starts[0][3] for start in starts), "the priority has changed"
    return [start[:3] for start in starts]


@pytest.mark.subset("differs")
@pytest.mark.parametrize("habit", ["none", "differs", "fails", "variable", "hangs", "polls"])
def test_a_restart_is_warm_unless_that_makes_a_difference(job, habit):
    launcher = launch(job, habit)
    _, console = launcher.communicate(600)
    assert launcher.returncode == 0, console
    assert attempts(job) == [FIRST, WARM] + [COLD] * (habit != "none")
    assert REASONS.get(habit, "Resumed from step 2") in console
    assert "--warm-restart" not in console


@pytest.mark.release
@pytest.mark.alone
def test_a_spare_that_replaces_rank_0_forks_its_workers_and_the_store(job):
    def node():
        return launch(job, "lost", "--nnodes=2", f"--rdzv-conf=lighthouse_port={reserve_ports()}", standbys=3)

    nodes = [node()]
    job.until(lambda: read_lease(job.directory / "run1"))
    nodes.append(node())
    job.until((job.directory / "starts-1").exists, within_s=600)
    nodes.append(node())
    [pid] = job.until(lambda: job.lines("launcher-of-0"), within_s=600)
    [lost] = [each for each in nodes if each.pid == int(pid)]
    lost.lose()
    assert [each.wait(600) for each in nodes if each is not lost] == [0, 0], job.logs()
    assert [[start[0] for start in attempts(job, rank)] for rank in (0, 1)] == [[False, True]] * 2
    assert "store_program" not in (job.directory / "siblings").read_text()
    assert "Rank 0 serves the default store" not in job.logs()


@pytest.mark.release
@pytest.mark.parametrize("habit", ["differs", "fails"])
def test_one_warm_node_makes_all_nodes_retry_without_counting_a_restart(job, habit):
    options = "--nnodes=2", f"--rdzv-conf=lighthouse_port={reserve_ports()}"
    cold = launch(job, habit, *options, "--no-warm-restart")
    job.until(lambda: read_lease(job.directory / "run1"))
    warm = launch(job, habit, *options)
    assert (cold.wait(600), warm.wait()) == (0, 0), job.logs()
    assert sorted([attempts(job, 0), attempts(job, 1)]) == [[FIRST, COLD, COLD], [FIRST, WARM, COLD]]
