"""A range of a worker's output, addressed by offsets that survive log rotation."""

from __future__ import annotations

from typing import NamedTuple


class LogPart(NamedTuple):
    """Bytes from a log. Offsets count from the first byte ever written, even if it was rotated out."""

    offset: int
    """The offset of ``content``. Greater than requested if older bytes were rotated out."""
    content: bytes
    end: int
    """The offset of the current end of the log."""
