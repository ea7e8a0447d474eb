"""Finds and signals the descendants of this process, and no others."""

from __future__ import annotations

import ctypes
import os
import signal
from collections.abc import Iterable
from contextlib import suppress

import psutil

PR_SET_CHILD_SUBREAPER = 36


def adopt_orphans() -> None:
    """Keep processes whose parent has exited among our descendants."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def find(module: str | None = None, replica: int | None = None) -> set[int]:
    """Return live descendants, optionally only those that run ``python -m module`` or serve ``replica``."""
    found = set()
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            if (
                process.status() != psutil.STATUS_ZOMBIE
                and (module is None or process.cmdline()[1:3] == ["-m", module])
                and (replica is None or process.environ().get("REPLICA_GROUP_ID") == str(replica))
            ):
                found.add(process.pid)
    return found


def describe(pid: int) -> str:
    """Return the process ID and the start of its command line."""
    with suppress(psutil.Error):
        return f"{pid} ({' '.join(psutil.Process(pid).cmdline()[1:4])})"
    return str(pid)


def send(number: int, pids: Iterable[int]) -> None:
    """Signal those of ``pids`` that are live descendants."""
    for pid in sorted(find().intersection(pids)):
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def kill_all() -> float:
    """Kill and reap all descendants. Returns the CPU time that they and this process have used."""
    with suppress(ChildProcessError):
        while True:
            send(signal.SIGKILL, find())
            os.wait()
    return sum(os.times()[:4])
