"""``LogFollower``: tails a growing log, like ``tail -f``, with optional line buffering."""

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
"""``read(offset, max_bytes)`` returns a range of a log."""


def sequential(read: Callable[[int], bytes | None]) -> ReadLog:
    """Turn a nonblocking ``read(max_bytes)`` of an unseekable stream, such as a pipe, into a ``ReadLog``."""

    def read_log(offset: int, size: int) -> LogPart:
        content = read(size) or b""
        return LogPart(offset, content, offset + len(content))

    return read_log


class LogFollower:
    """Tails one log. If log rotation discards unread output, it logs a warning and skips ahead.

    Args:
        name: Identifies the log in warnings.
        chunk_bytes: The size of each read. A longer line may be returned in pieces.
        hold_s: How long to buffer an incomplete line, so that lines from different logs do not interleave.
        renew_hold: Restart the ``hold_s`` timer whenever the incomplete line grows.
        line_ends: Any one of these bytes terminates a line.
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
        """The offset of the next byte to return. Do not set it while an incomplete line is buffered."""
        self.end = 0
        """The log's end offset, as of the last read."""
        self._name = name
        self._read = read
        self._chunk_bytes = chunk_bytes
        self._hold_s = hold_s
        self._renew_hold = renew_hold
        self._line_ends = line_ends
        self._held = b""
        self._held_since = 0.0
        self._skipped_bytes = 0
        self._next_warning_at = -inf

    def poll(self, *, flush: bool = False) -> bytes:
        """Return new output, or ``b""`` if there is none. With ``flush``, include an incomplete line."""
        while content := self._read_next():
            if self._renew_hold or not self._held:
                self._held_since = time.monotonic()
            self._held += content
            if not self._hold_s:
                return self._take(len(self._held))
            last_line_end = max(map(self._held.rfind, self._line_ends))
            if last_line_end >= 0:
                self._held_since = time.monotonic()
                return self._take(last_line_end + 1)
            if len(self._held) >= self._chunk_bytes:
                return self._take(len(self._held))
        if flush or time.monotonic() - self._held_since >= self._hold_s:
            return self._take(len(self._held))
        return b""

    def _read_next(self) -> bytes:
        wanted = self.offset + len(self._held)
        offset, content, self.end = self._read(wanted, self._chunk_bytes)
        self.offset += offset - wanted
        self._skipped_bytes += max(0, offset - wanted)
        if self._skipped_bytes and (now := time.monotonic()) >= self._next_warning_at:
            _log.warning(
                "%s: %d bytes were rotated out before they were copied", self._name, self._skipped_bytes
            )
            self._skipped_bytes = 0
            self._next_warning_at = now + WARNING_INTERVAL_S
        return content

    def _take(self, size: int) -> bytes:
        taken = self._held[:size]
        self._held = self._held[size:]
        self.offset += size
        return taken
