"""Lets the rendezvous backend notify the other nodes as soon as torchrun receives a stop signal.

On SIGTERM, torchrun's agent spends up to 30 s stopping its workers and never calls the rendezvous handler
again. Without a notification, the other nodes would see their collectives fail and blame their own workers.

The agent installs its own signal handlers, so this module observes signals through ``signal.set_wakeup_fd``.
"""

from __future__ import annotations

import logging
import os
import signal
import threading
from collections.abc import Callable
from functools import cache, partial

from procguard.system.signal_relay import SignalRelay

_log = logging.getLogger(__name__)

STOP_SIGNALS = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT})


def on_stop_signal(callback: Callable[[], None]) -> None:
    """Run ``callback`` on a background thread on each stop signal. Must be called from the main thread."""
    if threading.current_thread() is not threading.main_thread():
        _log.warning(
            "Not in the main thread: other nodes will detect a SIGTERM only after this process exits"
        )
        return
    _disable_wakeup_fd_after_fork()
    SignalRelay(lambda number: callback() if number in STOP_SIGNALS else None)


@cache
def _disable_wakeup_fd_after_fork() -> None:
    """Register a fork hook, once per process, that disables the wakeup descriptor in the child.

    Otherwise, a signal sent to a forked worker would be mistaken for a signal sent to the agent.
    """
    os.register_at_fork(after_in_child=partial(signal.set_wakeup_fd, -1))
