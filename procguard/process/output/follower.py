"""``LogFollower``: polls a growing log and returns each byte once, in whole lines if required.

``procguard logs``, the agent's console, the guard's ``Forwarder`` and the log uploads of ``procguard-worker``
all use it. They differ only in the function that reads the log, and in where they write the result.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from math import inf

from procguard.process.log_offsets import LogPart

_log = logging.getLogger(__name__)

WARNING_INTERVAL_S = 60.0
"""The minimum interval between warnings about skipped output."""

ReadLog = Callable[[int, int], LogPart]
"""Takes an offset and a maximum size."""


def sequential(read: Callable[[int], bytes | None]) -> ReadLog:
    """Adapt a nonblocking source that keeps its own position, such as a pipe."""
    return lambda offset, size: LogPart(offset, content := read(size) or b"", offset + len(content))


class LogFollower:
    """Follows one log. Output that is rotated out before it is read is skipped with a warning.

    Args:
        name: Identifies the log in warnings.
        chunk_bytes: The size of each read. A longer line may be returned in pieces.
        hold_s: How long to wait for the rest of an incomplete line. Waiting keeps the output of several logs
            from being mixed within one line.
        renew_hold: Restart the ``hold_s`` timer whenever the line grows.
        line_ends: The bytes that each terminate a line.
    """

    def __init__(
        self,
        name: object,
        read: ReadLog,
        chunk_bytes: int,
        *,
        hold_s: float = 0.0,
        renew_hold: bool = False,
        line_ends: bytes = b"\n",
    ) -> None:
        self.offset = 0
        """The offset of the next byte to return. Assign it only while no line is held back."""
        self.end = 0
        """The offset of the log's end at the last read."""
        self._name, self._read, self._chunk_bytes = name, read, chunk_bytes
        self._hold_s, self._renew_hold, self._line_ends = hold_s, renew_hold, line_ends
        self._held, self._held_since = b"", 0.0
        self._skipped_bytes, self._warn_at = 0, -inf

    def poll(self, *, flush: bool = False) -> bytes:
        """Return the next output, or no bytes if there is none. ``flush`` releases an unterminated line."""
        while content := self._read_next():
            if self._renew_hold or not self._held:
                self._held_since = time.monotonic()
            self._held += content
            if not self._hold_s:
                return self._take(len(self._held))
            if size := max(map(self._held.rfind, self._line_ends)) + 1:
                self._held_since = time.monotonic()
                return self._take(size)
            if len(self._held) >= self._chunk_bytes:
                return self._take(len(self._held))
        return (
            self._take(len(self._held))
            if flush or time.monotonic() - self._held_since >= self._hold_s
            else b""
        )

    def _read_next(self) -> bytes:
        wanted = self.offset + len(self._held)
        offset, content, self.end = self._read(wanted, self._chunk_bytes)
        self.offset += offset - wanted
        self._skipped_bytes += max(0, offset - wanted)
        if self._skipped_bytes and (now := time.monotonic()) >= self._warn_at:
            _log.warning(
                "%s: %d bytes were rotated out before they were copied", self._name, self._skipped_bytes
            )
            self._skipped_bytes, self._warn_at = 0, now + WARNING_INTERVAL_S
        return content

    def _take(self, size: int) -> bytes:
        taken, self._held = self._held[:size], self._held[size:]
        self.offset += size
        return taken
