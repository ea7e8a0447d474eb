"""Delivers signals to a background thread.

Ordinary Python signal handlers cannot run while the main thread is blocked in C++, as in a collective.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from contextlib import suppress

STOP = b"\0"
"""Ends the thread. Closing the pipe would not, as long as a forked process has a copy of it."""
JOIN_TIMEOUT_S = 1.0


class SignalRelay:
    """Calls ``callback`` with the number of each signal that has a Python handler.

    Create and close it on the main thread. A wakeup descriptor that was set before, such as asyncio's, still
    gets every signal. Setting another wakeup descriptor later disables the relay.
    """

    def __init__(self, callback: Callable[[int], None]) -> None:
        reader, self._writer = os.pipe()
        self._pid = os.getpid()
        os.set_blocking(self._writer, False)
        self._previous = signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)
        self._thread = threading.Thread(
            target=self._run, args=(reader, callback), name="procguard-signals", daemon=True
        )
        self._thread.start()

    def close(self) -> None:
        """Restore the previous wakeup descriptor. Raises ``ValueError`` if not called on the main thread."""
        current = signal.set_wakeup_fd(-1)
        # The descriptor that is being restored may have been closed by its owner.
        with suppress(OSError, ValueError):
            signal.set_wakeup_fd(self._previous if current == self._writer else current)
        if os.getpid() == self._pid:
            with suppress(OSError):
                os.write(self._writer, STOP)
            self._thread.join(JOIN_TIMEOUT_S)
        os.close(self._writer)

    def _run(self, reader: int, callback: Callable[[int], None]) -> None:
        while (numbers := os.read(reader, 1)) not in (b"", STOP):
            if self._previous >= 0:
                with suppress(OSError):
                    os.write(self._previous, numbers)
            callback(numbers[0])
        os.close(reader)
