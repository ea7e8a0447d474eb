"""A training script that runs with any release. Usage: ``trainer.py NUM_REPLICAS``.

Each step adds the mean of the replica IDs to a total. The script resumes from ``checkpoint.json`` if that
exists, and stops when a file named ``stop`` appears.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

import numpy as np

from procguard.adapters.collective import RingProcessGroup
from procguard.client import Manager


def emit(*words):
    """Print a line in one write. Unbuffered ``print`` would let another thread's log line split it."""
    sys.stdout.write(" ".join(map(str, words)) + "\n")


state = {"total": 0.0}
manager = Manager(RingProcessGroup(), state.update, state.copy, int(sys.argv[1]), use_async_quorum=False)
manager.on_failure(lambda notice: emit("cause", notice.cause.kind.name))
if Path("checkpoint.json").exists():
    manager.load_state_dict(json.loads(Path("checkpoint.json").read_text()))
    emit("loaded", json.dumps(manager.state_dict()))
emit("joined")
while True:
    manager.start_quorum()
    values = np.array([float(os.environ.get("REPLICA_GROUP_ID", "0")), Path("stop").exists()])
    manager.allreduce(values).wait()
    if not manager.should_commit():
        emit("DISCARDED")
        continue
    state["total"] += float(values[0])
    emit("committed", manager.current_step(), state["total"])
    if values[1]:
        break
    time.sleep(0.02)
emit("saved", json.dumps(manager.state_dict()))
manager.shutdown()
