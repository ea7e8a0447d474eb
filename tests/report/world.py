"""The record of a job without replicas on three hosts, in virtual time, with one step per second."""

from __future__ import annotations

from procguard.report.builder import RecordBuilder, described
from procguard.report.live.account import account_of
from procguard.wire.feed_messages import EventKind


class World:
    def __init__(self):
        self.journal, self.now, self.attempt, self.idle_s = RecordBuilder("token"), 1000.0, -1, 0.0
        self.restart()

    def restart(self):
        self.attempt, self.now = self.attempt + 1, self.now + 5
        self.journal.started(self.attempt, ["a", "b", "c"], self.now)

    def train(self, first, last):
        for step in range(first, last + 1):
            self.now, self.idle_s = self.now + 1, 0.0
            self.journal.stepped(step, self.now)

    def stall(self, seconds):
        self.now, self.idle_s = self.now + seconds, seconds
        self.journal.stepped(self.journal.record.step, self.now, seconds)

    def fail(self):
        self.journal.add(
            described(EventKind.FAILURE, "", ["b"], "rank 1 (b) was killed by SIGKILL"), self.now
        )

    def account(self):
        self.journal.record.updated_at = self.now
        return account_of(self.journal.record, "job", self.idle_s)
