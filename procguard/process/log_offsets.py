"""A part of a worker's output, found by its offset from the first byte that was ever written to it."""

from __future__ import annotations

from typing import NamedTuple


class LogPart(NamedTuple):
    """Some bytes of a log. Offsets count from its first byte ever, also where that is kept no longer."""

    offset: int
    """Of the first byte here; greater than what was asked for where older bytes are kept no longer."""
    content: bytes
    end: int
    """The end of the log, so far."""
