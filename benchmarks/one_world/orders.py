"""A worker's side of ``trainer_job``: it records when each step begins, and carries out the orders for it."""

from __future__ import annotations

import fcntl
import json
import os
import signal
import threading
import time
from pathlib import Path

RANK = int(os.environ.get("RANK", "0")) + int(os.environ.get("REPLICA_GROUP_ID", "0"))
"""The rank within the whole job. A replica has only one."""
VICTIM = 1

_paused_s = [0.0]


def begin_step(step: int) -> None:
    with open("journal.jsonl", "a", encoding="utf-8") as file:
        print(json.dumps([step, RANK, time.monotonic()]), file=file)
    paused_at = time.perf_counter()
    while os.path.exists(f"pause-{step}"):
        # A pause must not count as training time, of which snapshots may take a share.
        time.monotonic = lambda: time.clock_gettime(time.CLOCK_MONOTONIC) - _paused_s[0]
        time.sleep(0.002)
    _paused_s[0] += time.perf_counter() - paused_at
    if RANK == VICTIM and (order := Path(f"fault-{step}")).exists():
        _fail(order.rename(f"injected-{step}"))


def _fail(order: Path) -> None:
    fault, _, delay_s = order.read_text(encoding="utf-8").partition(" after ")
    if fault == "exception":
        raise RuntimeError("injected fault")
    if fault == "hang":
        # One blocking call, because the launcher does not restart a loop that still looks busy.
        with order.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH)
        return
    number = {"kill": signal.SIGKILL, "freeze": signal.SIGSTOP}[fault]
    if delay_s:
        threading.Timer(float(delay_s), os.kill, (os.getpid(), number)).start()
    else:
        os.kill(os.getpid(), number)
