"""Tells the other nodes at once that this one was told to end.

torchrun's agent takes a SIGTERM for an exception: it ends its workers, which takes up to 30 s, and never
calls its rendezvous again. Meanwhile the workers of the other nodes fail because theirs are gone, and that
would count as their failure. Python hands the numbers of signals to a file descriptor before anything else
happens, and a thread waits for them there.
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
    """Have this called, on a thread of its own, when this process is told to end. Only in the main thread."""
    if threading.current_thread() is not threading.main_thread():
        _log.warning(
            "Not in the main thread: other nodes will detect a SIGTERM only after this process exits"
        )
        return
    reader, writer = socket.socketpair()
    writer.setblocking(False)
    _keep_from_children()
    signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
    threading.Thread(target=_wait, args=(reader, writer, call), name="procguard-signals", daemon=True).start()


@cache
def _keep_from_children() -> None:
    """Once. A worker that was forked (``start_method="fork"``) would write its own signals to our socket, and
    to end it would look like the end of this node."""
    os.register_at_fork(after_in_child=partial(signal.set_wakeup_fd, -1))


def _wait(reader: socket.socket, writer: socket.socket, call: Callable[[], None]) -> None:
    """``writer`` is held here: signals are written to it until this process ends, also after the first."""
    while number := reader.recv(1):
        if number[0] in STOP_SIGNALS:
            call()
    writer.close()
