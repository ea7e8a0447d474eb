"""A worker that processes its assigned tasks and sends heartbeats to the guard.

``configs/example_config.yaml`` runs this script. It also runs without a guard::

    PROCGUARD_TASKS='["shard-0"]' python examples/guarded_worker.py

The two ProcGuard-specific parts are numbered.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from itertools import count

from procguard.client import beat

STEP_S = 0.05
STEPS_PER_LINE = 100


def main() -> None:
    # On SIGTERM, finish the current step before exiting.
    asked_to_end: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, frame: asked_to_end.append(number))

    # 1. The guard passes the assigned tasks at every start.
    tasks = json.loads(os.environ.get("PROCGUARD_TASKS") or "[]")
    print(f"working on {', '.join(map(str, tasks)) or 'nothing'}", flush=True)

    for step in count(1):
        # 2. Report progress. After the first call, a gap longer than heartbeat_timeout counts as a hang.
        beat()
        time.sleep(STEP_S)
        if step % STEPS_PER_LINE == 0:
            print(f"step {step}", flush=True)
        if asked_to_end:
            print(f"ended after step {step}", flush=True)
            sys.exit(0)


if __name__ == "__main__":
    main()
