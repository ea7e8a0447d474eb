"""Failure detection in a PyTorch training loop whose DataLoader forks worker processes.

The test runs ``benchmarks.train_loops``, which kills one replica and records the notifications that the
surviving replicas receive.
"""

from __future__ import annotations

import importlib.util
import json
import signal
import sys

import pytest

from tests.harness.job import Job
from tests.harness.process import REPOSITORY

for module, package in (("torch", "torch"), ("sklearn", "demo")):
    if importlib.util.find_spec(module) is None:  # only the trainers import it
        pytest.skip(f"{module} is not installed: pip install '.[{package}]'", allow_module_level=True)


@pytest.mark.release  # test_forks.py and test_process_faults.py cover forked children without PyTorch
def test_survivors_are_notified_of_a_killed_trainer_whose_dataloader_workers_keep_running(tmp_path) -> None:
    """The notification must name SIGKILL as the cause, and not a heartbeat timeout."""
    command = [sys.executable, "-m", "benchmarks.train_loops", "--json", "--variant=workers", "--kills=1"]
    with Job(tmp_path) as job:
        output, errors = job.spawn(*command, cwd=REPOSITORY, stop_signal=signal.SIGTERM).communicate()
    report = json.loads(output or "{}")
    (case,) = report["cases"]
    assert (case["n"], case["note"]) == (2, "killed by SIGKILL"), errors
    missed = [target["name"] for target in report["targets"] if not target["met"]]
    # The benchmark's latency target is not enforced, because a loaded machine may miss it.
    latency = "the longest notification time in ms (workers variant)"
    assert set(missed) <= {latency}, errors
