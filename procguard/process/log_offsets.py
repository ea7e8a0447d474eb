"""The result type for reading a worker's log by offset."""

from __future__ import annotations

from typing import NamedTuple


class LogPart(NamedTuple):
    """A chunk of a log. Offsets count from the first byte ever written, so they survive rotation."""

    offset: int
    """The offset of ``content``. It exceeds the requested offset if those bytes no longer exist."""
    content: bytes
    end: int
    """The offset of the current end of the log."""
