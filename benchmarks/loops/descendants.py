"""Ensures that no process outlives a benchmark, including orphans."""

from __future__ import annotations

import ctypes
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psutil

_PR_SET_CHILD_SUBREAPER = 36


@contextmanager
def kill_descendants_on_exit() -> Iterator[None]:
    """Kill and reap all descendants of this process on exit, also after Ctrl-C or SIGTERM.

    Orphans, such as the DataLoader workers of a killed trainer, are reparented to this process. Use it only
    if all children of the program are started inside the context.
    """
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    try:
        yield
    finally:
        _end_all()


def _end_all() -> None:
    me = psutil.Process()
    while True:
        for process in me.children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                process.kill()
        try:
            os.waitpid(-1, 0)
        except ChildProcessError:
            return
