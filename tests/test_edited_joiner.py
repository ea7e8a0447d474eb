"""A real replica that joins from an edited script gets the error, and the job keeps its own state."""

from __future__ import annotations

import sys

import pytest

pytestmark = pytest.mark.slow

SCRIPT = """
import json, sys, time
import numpy as np
from procguard.adapters.collective import RingProcessGroup
from procguard.client import Manager

collectives, dtype = int(sys.argv[1]), sys.argv[2]
state = {"sum": 0}
manager = Manager(RingProcessGroup(), state.update, state.copy, 1)
while True:
    manager.start_quorum()
    time.sleep(0.02)
    for _ in range(collectives):
        manager.allreduce(np.ones(4, dtype)).wait()
    if manager.should_commit():
        state["sum"] += collectives
        print(json.dumps({"event": "commit", "step": manager.current_step(), **state}), flush=True)
"""


@pytest.mark.parametrize(
    "edit", [(1, "float64"), (3, "float64"), (2, "float32")], ids=["fewer", "more", "dtype"]
)
def test_only_the_joining_replica_raises(job, patient_lighthouse, edit):
    script = job.write("loop.py", SCRIPT)
    place = {"PROCGUARD_LIGHTHOUSE": patient_lighthouse, "PROCGUARD_JOB_ID": job.directory.name}
    healthy = job.spawn(sys.executable, script, 2, "float64", REPLICA_ID="a", **place)
    job.until(lambda: healthy.events_of("commit"))
    edited = job.spawn(sys.executable, script, *edit, REPLICA_ID="b", **place)
    assert edited.wait() and "different collectives" in edited.output and not edited.events_of("commit")
    count = len(healthy.events_of("commit"))
    job.until(lambda: len(healthy.events_of("commit")) > count + 3)
    assert all(commit["sum"] == 2 * commit["step"] for commit in healthy.events_of("commit"))
