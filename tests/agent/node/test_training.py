"""Fault-tolerant training under the ``procguard-run --replicas`` launcher, with real processes.

The job has two data-parallel replicas of two ranks each, and uses the default settings.
"""

from __future__ import annotations

import json
import os
import signal

import pytest

from tests.harness.ports import reserve_ports
from tests.harness.waiting import until

pytestmark = pytest.mark.slow

SCRIPT = """\
import json, os, threading, time
import numpy as np
from procguard.adapters.collective import RingProcessGroup
from procguard.client import Manager, uncaught

name = os.environ["REPLICA_GROUP_ID"] + os.environ["RANK"]
weights = np.zeros(1)
manager = Manager(RingProcessGroup(), lambda state: np.copyto(weights, state), lambda: weights, 1)
while not (manager.should_stop() or os.path.exists("finish")):
    if os.path.exists("stop"):
        manager.request_stop("job")
    if os.path.exists(f"raise-{name}"):
        os.unlink(f"raise-{name}")
        uncaught.EXIT_AFTER_S = 2.0
        threading.Thread(target=threading.Event().wait).start()
        raise ValueError("transient")
    manager.start_quorum()
    time.sleep(0.02)
    manager.allreduce(gradient := np.ones(1)).wait()
    if manager.should_commit():
        weights += gradient
        assert weights[0] == manager.current_step()
        with open(f"{name}.partial", "w") as file:
            json.dump([os.getpid(), manager.current_step(), manager.num_participants()], file)
        os.replace(f"{name}.partial", f"{name}.json")
manager.shutdown()
"""
RANKS = ("00", "01", "10", "11")


class Training:
    def __init__(self, run, directory):
        self.directory = directory
        self.launcher = run(SCRIPT, "--replicas=2", "--nproc-per-node=2", f"--master-port={reserve_ports()}")
        self.wait_for_both_replicas()

    def last(self, name):
        """Return a rank's PID, step and number of replicas."""
        path = self.directory / f"{name}.json"
        return json.loads(path.read_text()) if path.exists() else [0, 0, 0]

    def wait_for_both_replicas(self, excluded_pids=()):
        """Wait until both replicas train together, and none of the given PIDs is still one of their ranks."""

        def is_training(name):
            pid, _, replicas = self.last(name)
            return replicas == 2 and pid not in excluded_pids

        until(lambda: all(map(is_training, RANKS)), "both replicas train")

    def end(self, how):
        (self.directory / how).touch()
        _, errors = self.launcher.communicate()
        return self.launcher.returncode, errors


@pytest.fixture
def training(run, tmp_path):
    return Training(run, tmp_path)


@pytest.mark.release
def test_the_job_survives_repeated_failures_and_finishes_despite_a_stuck_replica(training):
    """Workers are killed or raise, and are restarted. Finally one is frozen, and the job exits with 0."""
    for _ in range(4):
        os.kill(pid := training.last("11")[0], signal.SIGKILL)
        training.wait_for_both_replicas(excluded_pids=[pid])
    pid = training.last("10")[0]
    (training.directory / "raise-10").touch()
    training.wait_for_both_replicas(excluded_pids=[pid])
    pid = training.last("10")[0]
    os.kill(pid, signal.SIGTERM)
    training.wait_for_both_replicas(excluded_pids=[pid])
    os.kill(training.last("11")[0], signal.SIGSTOP)
    step = training.last("00")[1]
    until(lambda: training.last("00")[1] > step + 5, "replica 0 continues alone")
    code, errors = training.end("finish")
    assert code == 0, errors
    assert "steps in total" not in errors


def test_after_all_ranks_are_killed_the_job_restarts_and_reports_the_steps_that_were_lost(training):
    """The script then requests a stop, and the launcher exits with 143."""
    until(lambda: training.last("00")[1] > 10, "ten steps")
    pids = [training.last(name)[0] for name in RANKS]
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    training.wait_for_both_replicas(excluded_pids=pids)
    code, errors = training.end("stop")
    assert code == 143, errors
    assert "steps in total" in errors
    assert errors.count("Job 'default' lost") <= len(RANKS)
