"""Runs ``scripts/standstill.py`` under launchers that log when they have sampled all ranks."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from stress.nemesis.node_loss.job import lighthouse_host
from tests.harness.devices import ON_GPU

SCRIPT = Path(__file__).parents[1] / "scripts" / "standstill.py"
LAUNCHER = """
import os
from procguard.agent.command_line.cli import main
from procguard.agent.hangs import deadlocks
if "HOLD_S" in os.environ:
    deadlocks.QUIET_S_MIN, deadlocks.HOLD_S_MIN = 1.0, float(os.environ["HOLD_S"])
find_cause = deadlocks._find_cause

def logged(samples, links):
    cause = find_cause(samples, links)
    with open(f"causes.{os.environ['NODE']}", "a") as log:
        print(cause and cause.name, file=log)
    return cause

deadlocks._find_cause = logged
main()
"""
HOLD_S = 2


class StandstillJob:
    """Three ranks that have reached the function ``act``.

    ``is_quick`` shortens the wait for a deadlock. With ``is_ordered``, node 0 has the lighthouse and rank 0.
    """

    def __init__(self, job, act, *, nodes=1, is_quick=True, is_ordered=False):
        self._job = job
        if nodes > 1:
            if ON_GPU:
                pytest.skip("the emulated NCCL has no network")
            job.use_hosts(nodes)
            del job.variables["TMPDIR"]  # each host has its own
        options = "--checkpoint-dir=run", f"--nnodes={nodes}", f"--nproc-per-node={3 // nodes}"
        common = {"arguments": [act], "launcher": (sys.executable, "-c", LAUNCHER)}
        common |= {"HOLD_S": HOLD_S} if is_quick else {}
        self.launchers = []
        for node in range(nodes):
            node_rank = [f"--node-rank={node}"] if is_ordered else []
            host = node if nodes > 1 else None
            self.launchers.append(job.launch(SCRIPT, *options, *node_rank, host=host, NODE=node, **common))
            if is_ordered:
                job.until(lambda: lighthouse_host(job.directory / "run"), "node 0 has the lighthouse")
        for launcher in self.launchers:
            launcher.expect("Running")
        job.until(lambda: all(job.lines(f"pid.{rank}") for rank in range(3)), "the ranks train", 300)
        self.pids = [int(job.lines(f"pid.{rank}")[0]) for rank in range(3)]

    def await_samples(self, count=3 * HOLD_S, cause=None):
        """Wait for further samples that show this suspected cause. They are about a second apart."""
        seen = len(self._job.lines("causes.0"))
        self._job.until(lambda: self._job.lines("causes.0")[seen:].count(str(cause)) >= count, "samples", 300)

    def finish(self):
        """End any pause, and return the output of each launcher."""
        self._job.write("go")
        return [launcher.finish() for launcher in self.launchers]
