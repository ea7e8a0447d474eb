"""Runs an unchanged script, and kills replica 1 in its fourth step: ``kill_once.py SCRIPT [ARGUMENT ...]``.

Each rank that leaves the job writes its step and a sum of its weight matrices to ``left-REPLICA-RANK``.
``began-REPLICA-RANK`` holds the same values from before the process's first commit.
"""

from __future__ import annotations

import json
import os
import runpy
import signal
import sys
from pathlib import Path

from procguard.arrays.dtensors import local
from procguard.client.healing.state_tree import by_path
from procguard.client.step.driver import StepDriver

KILL_AT = 3
REPLICA, RANK = os.environ["REPLICA_GROUP_ID"], os.environ["RANK"]
should_commit, shutdown = StepDriver.should_commit, StepDriver.shutdown
recorded = set()


def record(event, manager):
    matrices = [each for each in by_path(manager._state.parts()).values() if getattr(each, "ndim", 0) > 1]
    total = sum(abs(local(each)).sum().item() for each in matrices)
    Path(f"{event}-{REPLICA}-{RANK}").write_text(json.dumps([manager.current_step(), total]))
    recorded.add(event)


def kill_or_commit(manager, *args, **kwargs):
    if "began" not in recorded:
        record("began", manager)
    if (REPLICA, RANK, manager.current_step()) == ("1", "0", KILL_AT) and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return should_commit(manager, *args, **kwargs)


def record_and_shut_down(manager, *args, **kwargs):
    if not manager._closed:
        record("left", manager)
    return shutdown(manager, *args, **kwargs)


if __name__ == "__main__":
    StepDriver.should_commit, StepDriver.shutdown = kill_or_commit, record_and_shut_down
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
