"""Signal handling for the programs that supervise processes."""

from __future__ import annotations

import contextlib
import os
import queue
import signal
import threading
from collections import deque
from collections.abc import Callable, Collection, Iterator

from procguard.containment.essential import essential_threads
from procguard.system.signals import PREEMPTION_SIGNALS

_preemptions: list[int] = []
"""The preemption signals received so far, with which a scheduler announces the end of the job."""
_DEFAULT_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_RESTORED_BY_PYTHON = (signal.SIGPIPE, signal.SIGXFSZ)
"""Signals that Python ignores at startup. ``subprocess`` already restores their defaults in children."""


@contextlib.contextmanager
def stop_signals(
    told: Callable[[int], None],
    numbers: Collection[int] = _DEFAULT_SIGNALS,
    *,
    although_ignored: Collection[int] = (),
) -> Iterator[None]:
    """Within this context, pass each received signal to ``told`` on a helper thread.

    The callback cannot run in the signal handler, which may interrupt code that holds a lock. This context
    manager is a no-op outside the main thread.

    Args:
        numbers: The signals to handle. Those that are currently ignored, as under ``nohup``, stay ignored.
        although_ignored: The signals in ``numbers`` to handle even if they are currently ignored.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    received: queue.SimpleQueue[int] = queue.SimpleQueue()

    def dispatch() -> None:
        while number := received.get():
            told(number)

    dispatcher = essential_threads.thread("procguard-signals", dispatch)
    dispatcher.start()
    before = {}
    for number in signal.valid_signals():
        is_ignored = signal.getsignal(number) is signal.SIG_IGN and number not in _RESTORED_BY_PYTHON
        if is_ignored and number not in although_ignored:
            # Replace SIG_IGN with a no-op handler. SIG_IGN survives exec, so workers would inherit it and
            # miss their stop signal, whereas exec resets a handler to the default.
            before[number] = signal.signal(number, lambda number, frame: None)
        elif number in numbers:
            before[number] = signal.signal(number, lambda number, frame: received.put(number))
    try:
        yield
    finally:
        for number, earlier in before.items():
            signal.signal(number, earlier)
        # 0 is not a signal number, and ends the dispatcher.
        received.put(0)
        dispatcher.join()


@contextlib.contextmanager
def surviving(number: int) -> Iterator[None]:
    """Within this context, ignore a signal that has no handler. Children keep its default action."""
    is_main = threading.current_thread() is threading.main_thread()
    with contextlib.ExitStack() as stack:
        if is_main and signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, lambda number, frame: None)
            stack.callback(signal.signal, number, signal.SIG_DFL)
        yield


def treat_preemption_as_sigterm() -> None:
    """Raise SIGTERM on the first preemption signal. A repeated one must not shorten the grace period."""
    _preemptions.clear()

    def handle(number: int, frame: object) -> None:
        _preemptions.append(number)
        if len(_preemptions) == 1:
            signal.raise_signal(signal.SIGTERM)

    # A container's stop signal can also be a real-time signal.
    for number in (*PREEMPTION_SIGNALS, *range(signal.SIGRTMIN, signal.SIGRTMAX)):
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, handle)


def signal_as_sent(number: int) -> int:
    """Return the preemption signal for which a SIGTERM stands, or else ``number``."""
    return _preemptions[0] if _preemptions and number == signal.SIGTERM else number


class Terminal:
    """Distinguishes a SIGHUP caused by a closed terminal from one that a user sent to reload the config.

    The kernel detaches the controlling terminal before it sends SIGHUP. So the SIGHUP is a real hangup if the
    terminal was present moments ago and is now gone.
    """

    def __init__(self, is_there: Callable[[], bool] = lambda: _can_be_opened("/dev/tty")) -> None:
        self._has_terminal = is_there
        self._recent_checks = deque([is_there()], maxlen=2)

    def poll(self) -> None:
        """Record whether the terminal is present. Call this every few seconds."""
        self._recent_checks.append(self._has_terminal())

    @property
    def hung_up(self) -> bool:
        """Whether the terminal has just closed."""
        return any(self._recent_checks) and not self._has_terminal()


def _can_be_opened(path: str) -> bool:
    try:
        os.close(os.open(path, os.O_RDONLY | os.O_NOCTTY | os.O_NONBLOCK | os.O_CLOEXEC))
    except OSError:
        return False
    return True
