"""Notifies the other nodes immediately when this node receives a stop signal.

torchrun's agent turns SIGTERM into an exception, spends up to 30 s stopping its workers, and never calls the
rendezvous again. Meanwhile, the other nodes' workers fail because their peers are gone, and each of those
nodes would count that as a failure of its own. Python writes each signal number to a wakeup descriptor before
it runs any handler, so a thread waits on that descriptor.
"""

from __future__ import annotations

import logging
import os
import signal
import socket
import threading
from collections.abc import Callable
from functools import cache, partial

_log = logging.getLogger(__name__)

STOP_SIGNALS = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT})


def on_stop_signal(call: Callable[[], None]) -> None:
    """Run ``call`` on a background thread on each stop signal. Must be called from the main thread."""
    if threading.current_thread() is not threading.main_thread():
        _log.warning(
            "Not in the main thread: other nodes will detect a SIGTERM only after this process exits"
        )
        return
    reader, writer = socket.socketpair()
    writer.setblocking(False)
    _disable_wakeup_fd_after_fork()
    signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
    threading.Thread(target=_wait, args=(reader, writer, call), name="procguard-signals", daemon=True).start()


@cache
def _disable_wakeup_fd_after_fork() -> None:
    """Disable the wakeup descriptor in forked children. Registered only once.

    Otherwise, a signal to a forked worker (``start_method="fork"``) would look like a stop of this node.
    """
    os.register_at_fork(after_in_child=partial(signal.set_wakeup_fd, -1))


def _wait(reader: socket.socket, writer: socket.socket, call: Callable[[], None]) -> None:
    """Wait for signals. Holds ``writer`` open, because signals are written to it until the process exits."""
    while number := reader.recv(1):
        if number[0] in STOP_SIGNALS:
            call()
    writer.close()
