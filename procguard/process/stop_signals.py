"""The signals that tell a guard something, and those that it goes on ignoring without making workers deaf.

SIGHUP has two meanings: whoever sends it wants the configuration to be read again, and the kernel says with
it that the terminal is gone.
"""

from __future__ import annotations

import contextlib
import os
import queue
import signal
import threading
from collections import deque
from collections.abc import Callable, Collection, Iterator

_TOLD = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_RESTORED_BY_PYTHON = (signal.SIGPIPE, signal.SIGXFSZ)
"""Which it ignores itself, and ``subprocess`` sets right for children."""


@contextlib.contextmanager
def stop_signals(
    told: Callable[[int], None], numbers: Collection[int] = _TOLD, *, although_ignored: Collection[int] = ()
) -> Iterator[None]:
    """While it lasts, these signals are told; on another thread than the main one, none are.

    One that was ignored before is not told, unless it is ``although_ignored``.

    A handler runs in the middle of whatever the main thread does, and that may hold any lock. So it takes
    none itself: it only puts the signal's number where a thread waits for it.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    given: queue.SimpleQueue[int] = queue.SimpleQueue()

    def tell() -> None:
        while number := given.get():
            told(number)

    teller = threading.Thread(target=tell, name="procguard-signals", daemon=True)
    teller.start()
    before = {}
    for number in signal.valid_signals():
        is_ignored = signal.getsignal(number) is signal.SIG_IGN and number not in _RESTORED_BY_PYTHON
        if is_ignored and number not in although_ignored:
            # As under nohup, or behind a shell's "&". We go on ignoring it; but workers would inherit that,
            # and be deaf to their stop_signal. A signal that is caught is a default again after exec.
            before[number] = signal.signal(number, lambda number, frame: None)
        elif number in numbers:
            before[number] = signal.signal(number, lambda number, frame: given.put(number))
    try:
        yield
    finally:
        for number, earlier in before.items():
            signal.signal(number, earlier)
        given.put(0)
        teller.join()


class Terminal:
    """The controlling terminal of this process, if it has one.

    The kernel takes it away before it sends SIGHUP, so who had one a moment ago, and has none now, was hung
    up on. A shell may also go quietly and leave us behind: then it was gone at the last looks already.
    """

    def __init__(self, is_there: Callable[[], bool] = lambda: _can_be_opened("/dev/tty")) -> None:
        self._is_there = is_there
        self._looks = deque([is_there()], maxlen=2)

    def look(self) -> None:
        """To be called now and then, some seconds apart."""
        self._looks.append(self._is_there())

    @property
    def hung_up(self) -> bool:
        """Whether a SIGHUP that has just come says that it is gone."""
        return any(self._looks) and not self._is_there()


def _can_be_opened(path: str) -> bool:
    try:
        os.close(os.open(path, os.O_RDONLY | os.O_NOCTTY | os.O_NONBLOCK | os.O_CLOEXEC))
    except OSError:
        return False
    return True
