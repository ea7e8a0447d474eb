"""A fake peer that comes first in every quorum, and is therefore the checkpoint writer until it exits."""

from __future__ import annotations

from itertools import count
from types import SimpleNamespace

import pytest

from procguard.client.step.replica import Replica
from procguard.wire.messages import Cause, Notice
from tests.client.fakes import KILLED, LEFT, notice, participant

__all__ = ["FAST_TIME", "KILLED", "LEFT", "FirstReplica"]

NAME = "!"
FAST_TIME = SimpleNamespace(monotonic=count(step=100).__next__, sleep=lambda seconds: None)
"""A replacement for the ``time`` module in which timeouts expire almost immediately."""


class FirstReplica:
    """A fake replica that appears in every subsequent quorum of this process.

    Attributes:
        present: Set to False to omit the replica from quorums without reporting a failure.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.present = True
        self._notices: list[Notice] = []
        members = Replica.members
        monkeypatch.setattr(
            Replica, "members", lambda replica: (*[participant(NAME)] * self.present, *members(replica))
        )
        monkeypatch.setattr(Replica, "failures", lambda replica: self._notices)

    def ends(self, cause: Cause) -> None:
        """Deliver a notification that this replica has exited."""
        self._notices.append(notice(NAME, cause=cause))
