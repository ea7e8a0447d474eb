"""Keeps ``multiprocessing``'s fork server alive when a scheduler sends SIGTERM to every process of a node.

From Python 3.14 on, a loader's workers are its children by default, and count as dead once it has died. The
server imports this module after ``protect``. It still exits as soon as all its clients have.
"""

from __future__ import annotations

import os
import signal
import sys
import traceback
from multiprocessing import forkserver
from typing import Any


def protect() -> None:
    """Make a server that has yet to start ignore SIGTERM. Its children do not inherit that."""
    preload(__name__)


def preload(module: str) -> None:
    """Make a server that has yet to start import ``module``, after the modules that the script has chosen."""
    server: Any = vars(forkserver)["_forkserver"]
    if module not in server._preload_modules:
        # ``set_forkserver_preload`` would reset the script's ``on_error``.
        server._preload_modules = [*server._preload_modules, module]


def _ignore_sigterm() -> None:
    server_pid = os.getpid()
    previous = signal.signal(signal.SIGTERM, signal.SIG_IGN)
    # Linux keeps a blocked signal pending even if it is ignored, so a new child cannot miss one.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

    def restore() -> None:
        if os.getppid() == server_pid:  # a grandchild keeps its own parent's handler
            signal.signal(signal.SIGTERM, previous)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})

    os.register_at_fork(after_in_child=restore)


def _is_server() -> bool:
    """Return whether the server itself imports this module. Its children have its frame too."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    names = {frame.f_code.co_name for frame in frames if frame.f_globals is vars(forkserver)}
    return "main" in names and "_serve_one" not in names


if _is_server():
    _ignore_sigterm()
