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
    """The packed id of the quorum in which ``step`` was committed."""


class Told(NamedTuple):
    """A process was notified that a replica failed or left."""

    name: str
    at: float
    about: str
    left: bool
    """Whether the replica left gracefully."""


class Ended(NamedTuple):
    """A process finished training."""

    name: str
    at: float
    step: int
    accuracy: float
    digest: str


Entry = Stepped | Told | Ended


def parse(name: str, line: str) -> Entry:
    """Parse one journal line of the process called ``name``."""
    facts = json.loads(line)
    event, at = facts["event"], facts["at"]
    if event == "step":
        return Stepped(name, at, facts["step"], facts["committed"], facts["quorum"])
    if event == "told":
        return Told(name, at, facts["replica_id"], facts["left"])
    assert event == "end", f"unknown journal entry: {line}"
    return Ended(name, at, facts["step"], facts["accuracy"], facts["digest"])
