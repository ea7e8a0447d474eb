"""The worker of ``benchmarks.agent``: imports torch, joins a Gloo group, and all-reduces in a loop.

Usage: agent_worker.py JOURNAL [COLLECTIVE_TIMEOUT_SECONDS]
"""

from __future__ import annotations

import json
import os
import sys
import time
from datetime import timedelta

STEP_S = 0.05


def main(journal: str, timeout_s: str = "") -> None:
    """Record the start time and the time of the first all-reduce, then run until a collective fails."""
    started_at = time.monotonic()
    import torch
    import torch.distributed as dist

    dist.init_process_group("gloo")
    # A second group keeps the short timeout from applying to startup.
    group = dist.new_group(timeout=timedelta(seconds=float(timeout_s)) if timeout_s else None)
    total = torch.ones(1)
    dist.all_reduce(total, group=group)
    event = {"started_at": started_at, "at": time.monotonic(), "size": int(total), "pid": os.getpid()}
    with open(journal, "a", encoding="utf-8") as file:
        print(json.dumps(event), file=file)
    while True:
        time.sleep(STEP_S)
        dist.all_reduce(torch.ones(1), group=group)


if __name__ == "__main__":
    main(*sys.argv[1:])
