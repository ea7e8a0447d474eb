"""Starts threads that the script cannot see, because some scripts join all of ``threading.enumerate()``."""

from __future__ import annotations

import _thread
import sys
from collections.abc import Callable


def start_hidden_thread(target: Callable[..., object], *arguments: object) -> None:
    """Start a daemon thread, and return once it runs.

    In some releases of Python, a thread that first runs during the interpreter's shutdown reads freed memory,
    which can end the process with SIGSEGV (CPython issue 108987).
    """
    if sys.is_finalizing():  # a new thread would never run
        return
    started = _thread.allocate_lock()
    started.acquire()

    def run() -> None:
        started.release()
        target(*arguments)

    _thread.start_new_thread(run, ())
    started.acquire()
