"""Handles a guard's signals, and keeps its workers from inheriting ignored signals.

SIGHUP is ambiguous: a user sends it to reload the configuration, and the kernel sends it when the terminal
closes. ``Terminal`` distinguishes the two.
"""

from __future__ import annotations

import contextlib
import os
import queue
import signal
import threading
from collections import deque
from collections.abc import Callable, Collection, Iterator

_DEFAULT_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_RESTORED_BY_PYTHON = (signal.SIGPIPE, signal.SIGXFSZ)
"""Python ignores these itself, and ``subprocess`` restores them in children."""


@contextlib.contextmanager
def stop_signals(
    told: Callable[[int], None],
    numbers: Collection[int] = _DEFAULT_SIGNALS,
    *,
    although_ignored: Collection[int] = (),
) -> Iterator[None]:
    """Call ``told`` on a helper thread with the number of each signal in ``numbers`` that arrives.

    This context manager does nothing unless it is entered on the main thread.

    Signals that were already ignored stay ignored, unless they are in ``although_ignored``.

    A handler can interrupt the main thread while that thread holds any lock, so the handler only queues the
    signal number.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    received: queue.SimpleQueue[int] = queue.SimpleQueue()

    def dispatch() -> None:
        while number := received.get():
            told(number)

    dispatcher = threading.Thread(target=dispatch, name="procguard-signals", daemon=True)
    dispatcher.start()
    before = {}
    for number in signal.valid_signals():
        is_ignored = signal.getsignal(number) is signal.SIG_IGN and number not in _RESTORED_BY_PYTHON
        if is_ignored and number not in although_ignored:
            # The signal is ignored, for example under nohup or a shell's "&". Workers would inherit SIG_IGN
            # and miss their stop_signal. Install a no-op handler instead, because exec resets handlers.
            before[number] = signal.signal(number, lambda number, frame: None)
        elif number in numbers:
            before[number] = signal.signal(number, lambda number, frame: received.put(number))
    try:
        yield
    finally:
        for number, earlier in before.items():
            signal.signal(number, earlier)
        received.put(0)
        dispatcher.join()


class Terminal:
    """Detects whether a SIGHUP means that the controlling terminal has closed.

    The kernel detaches the terminal before it sends SIGHUP, so a SIGHUP counts as a hangup if the terminal
    was present at a recent check and is now missing. If the terminal has been missing for longer, the SIGHUP
    came from a user.
    """

    def __init__(self, is_there: Callable[[], bool] = lambda: _can_be_opened("/dev/tty")) -> None:
        self._is_there = is_there
        self._recent_checks = deque([is_there()], maxlen=2)

    def look(self) -> None:
        """Record whether the terminal is present. Call this every few seconds."""
        self._recent_checks.append(self._is_there())

    @property
    def hung_up(self) -> bool:
        """Whether a SIGHUP that just arrived was caused by a hangup."""
        return any(self._recent_checks) and not self._is_there()


def _can_be_opened(path: str) -> bool:
    try:
        os.close(os.open(path, os.O_RDONLY | os.O_NOCTTY | os.O_NONBLOCK | os.O_CLOEXEC))
    except OSError:
        return False
    return True
