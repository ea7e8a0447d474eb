"""Parses the event logs that the training processes of ``procguard demo`` write, as JSON Lines.

In every entry, ``name`` identifies the process that wrote it. ``at`` is a ``time.monotonic()`` timestamp,
which is comparable across processes on one machine.
"""

from __future__ import annotations

import json
from typing import NamedTuple


class StepFinished(NamedTuple):
    """A process finished a training step, whether or not the step was committed."""

    name: str
    at: float
    step: int
    """The number of steps committed so far."""
    committed: bool
    quorum: int
    """The quorum ID of the last committed step, packed into one integer."""


class Notified(NamedTuple):
    """A process was notified that the replica ``replica_id`` failed or left."""

    name: str
    at: float
    replica_id: str
    left_gracefully: bool


class TrainingFinished(NamedTuple):
    name: str
    at: float
    step: int
    accuracy: float
    digest: str
    """A hash of the final weights."""


Entry = StepFinished | Notified | TrainingFinished


def parse(name: str, line: str) -> Entry:
    """Parse one event log line of the process called ``name``."""
    fields = json.loads(line)
    event = fields["event"]
    at = fields["at"]
    if event == "step":
        return StepFinished(name, at, fields["step"], fields["committed"], fields["quorum"])
    if event == "told":
        return Notified(name, at, fields["replica_id"], fields["left"])
    assert event == "end", f"unknown journal entry: {line}"
    return TrainingFinished(name, at, fields["step"], fields["accuracy"], fields["digest"])
