"""Parses the JSON lines that ``examples/train_digits.py`` writes to its journal.

Times are seconds on the monotonic clock, which all processes on a machine share.
"""

from __future__ import annotations

import json
from typing import NamedTuple


class Stepped(NamedTuple):
    """A process finished a step attempt."""

    name: str
    at: float
    step: int
    """The number of steps committed so far."""
    committed: bool
    """False if the step must be repeated."""
    quorum: int
    """The ID of the quorum in which ``step`` was committed, packed into one integer."""


class Notified(NamedTuple):
    """A process was notified that a replica failed or left."""

    name: str
    at: float
    about: str
    """The ID of the replica that failed or left."""
    left: bool
    """Whether the replica left gracefully."""


class Ended(NamedTuple):
    """A process finished training."""

    name: str
    at: float
    step: int
    accuracy: float
    digest: str
    """A hash of the final weights."""


Entry = Stepped | Notified | Ended


def parse(name: str, line: str) -> Entry:
    """Parse one journal line of the process called ``name``."""
    fields = json.loads(line)
    event, at = fields["event"], fields["at"]
    if event == "step":
        return Stepped(name, at, fields["step"], fields["committed"], fields["quorum"])
    if event == "told":
        return Notified(name, at, fields["replica_id"], fields["left"])
    assert event == "end", f"unknown journal entry: {line}"
    return Ended(name, at, fields["step"], fields["accuracy"], fields["digest"])
