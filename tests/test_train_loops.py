"""Kill one replica of a training loop with a forking DataLoader, in a short run of the benchmark.

The benchmark measures the notification latency. This test checks that the survivors receive the actual cause
instead of a heartbeat timeout.
"""

from __future__ import annotations

import importlib.util
import json
import subprocess
import sys

import pytest

from tests.lighthouse.running import REPOSITORY

for module, package in (("torch", "torch"), ("sklearn", "demo")):
    if importlib.util.find_spec(module) is None:  # only the trainers import it
        pytest.skip(f"{module} is not installed: pip install 'procguard[{package}]'", allow_module_level=True)

DEADLINE_S = 180


@pytest.mark.chaos  # test_forks and test_process_faults cover this without PyTorch
def test_survivors_are_notified_while_the_killed_trainers_loader_workers_run() -> None:
    command = [sys.executable, "-m", "benchmarks.train_loops", "--json", "--variant=workers", "--kills=1"]
    with subprocess.Popen(
        command, cwd=REPOSITORY, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as running:
        try:
            output, errors = running.communicate(timeout=DEADLINE_S)
        finally:
            running.terminate()  # the benchmark then stops its trainers
    report = json.loads(output or "{}")
    (case,) = report["cases"]
    assert (case["n"], case["note"]) == (2, "killed by SIGKILL"), errors
    missed = [target["name"] for target in report["targets"] if not target["met"]]
    latency = "the longest notification time in ms (workers variant)"  # may be missed under load
    assert set(missed) <= {latency}, errors
