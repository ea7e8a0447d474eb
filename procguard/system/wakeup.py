"""``Wakeup``: interrupts another thread's ``select`` or ``poll``."""

from __future__ import annotations

import socket
from contextlib import suppress

from procguard.system.after_fork import close_in_children

_RECV_BYTES_MAX = 4096


class Wakeup:
    """A pollable event: ``wake`` makes its file descriptor readable, and ``clear`` resets it.

    It uses a socket pair because a closed socket object rejects writes. With a raw ``eventfd``, calling
    ``wake`` after ``close`` could write to an unrelated file that has reused the descriptor number.
    """

    def __init__(self) -> None:
        self._reader, self._writer = map(close_in_children, socket.socketpair())
        self._reader.setblocking(False)
        self._writer.setblocking(False)

    def fileno(self) -> int:
        return self._reader.fileno()

    def wake(self) -> None:
        """Wake the waiter without blocking. Safe in any thread or signal handler, and after ``close``."""
        with suppress(OSError):  # if the buffer is full, a wake-up is already pending
            self._writer.send(b"\0")

    def clear(self) -> None:
        """Reset the event. Call this before checking for work, so that no wake-up is lost."""
        with suppress(BlockingIOError):
            self._reader.recv(_RECV_BYTES_MAX)

    def close(self) -> None:
        self._reader.close()
        self._writer.close()
