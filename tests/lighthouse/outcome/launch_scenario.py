"""Extends ``Scenario`` with trainers that report their launch ID."""

from __future__ import annotations

from procguard.wire.messages import LeaveReason, Provenance, QuorumFormed
from tests.lighthouse.scenario import Scenario


class LaunchScenario(Scenario):
    def start(self, *names, launch="first", attempt=0, **provenance):
        """Start new trainer processes."""
        for name in names:
            self.join(name, provenance=Provenance(launch, name, f"#{attempt}", attempt > 0, **provenance))

    def answer(self, name):
        """Clear a replica's inbox and return the latest quorum in it, or None."""
        inbox = self.trainer(name).inbox
        answers = [message.quorum for message in inbox if isinstance(message, QuorumFormed)]
        inbox.clear()
        return answers[-1] if answers else None

    def request(self, *names, step=0):
        """Request a quorum, and return it if it forms within a second."""
        with self.one_batch():
            self.request_quorum(*names, step=step)
        self.advance(1.0)
        answers = [self.answer(name) for name in names]
        return answers[0]

    def train(self, *names, start=0, until):
        quorum = self.request(*names, step=start)
        assert quorum is not None and not (quorum.directive and quorum.directive.is_late)
        for name in names:
            self.trainer(name).step = until
        self.advance(0.2)

    def finish(self, name, reason=LeaveReason.FINISHED, is_main=None):
        self.leave(name, self.trainer(name).step, reason, is_main)

    @property
    def outcome(self):
        return self.job().outcome
