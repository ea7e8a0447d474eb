"""``procguard drain`` handles a lighthouse restart while it waits for a replica to leave.

The command asks the lighthouse (the server that forms quorums) to make a replica leave the job gracefully.
These tests use a simulated lighthouse and virtual time. ``test_job_with_keys.py`` tests the command on a real
job.
"""

from __future__ import annotations

import pytest

from procguard.cli.lighthouse_drain import DrainTarget, wait_for_drain
from procguard.wire.snapshot_messages import Snapshot
from tests.lighthouse.scenario import Scenario
from tests.lighthouse.trainer import JOB


class DrainDuringRestart:
    """A client that has requested a drain of replica "b" just before the lighthouse restarts.

    Args:
        reconnect_at: The time at which each replica reconnects.
        in_quorum: Whether the replicas were in a quorum, so that each reports the other on reconnecting.
    """

    def __init__(self, reconnect_at: dict[str, float], *, in_quorum: bool = False) -> None:
        self.scenario = Scenario()
        self.scenario.join("a", "b")
        if in_quorum:
            self.scenario.request_quorum("a", "b")
        incarnation = self.scenario.trainer("b").incarnation
        assert incarnation is not None
        self.draining = {DrainTarget(JOB, "b", incarnation): self.scenario.core.epoch}
        self.reconnect_at = reconnect_at
        self.requested_at: list[float] = []
        self.scenario.silence("a", "b")
        self.scenario.restart()

    def fetch_snapshot(self) -> Snapshot:
        return self.scenario.core.snapshot(JOB, self.scenario.now)

    def request_drain(self, replica: DrainTarget) -> None:
        self.requested_at.append(self.scenario.now)
        self.scenario.leave("b", 12)

    def pause(self, seconds: float) -> None:
        self.scenario.advance(seconds)
        assert self.scenario.now < 60.0, "the wait must be bounded"
        self.scenario.reconnect(*[who for who, at in self.reconnect_at.items() if at == self.scenario.now])


def test_the_drain_request_is_resent_when_the_replica_reconnects_to_the_restarted_lighthouse(
    capsys: pytest.CaptureFixture[str],
) -> None:
    drain = DrainDuringRestart({"b": 1.0})
    wait_for_drain(drain.draining, drain.fetch_snapshot, drain.request_drain, drain.pause)
    assert (drain.requested_at, drain.scenario.now) == ([1.0], 1.5)
    assert capsys.readouterr().out == "Replica b has left at step 12\n"


def test_drain_reports_that_the_replica_has_left_if_it_does_not_reconnect_in_time(
    capsys: pytest.CaptureFixture[str],
) -> None:
    drain = DrainDuringRestart({})
    wait_for_drain(drain.draining, drain.fetch_snapshot, drain.request_drain, drain.pause)
    assert (drain.requested_at, drain.scenario.now) == ([], 2.0)
    assert capsys.readouterr().out == "Replica b has left\n"


def test_drain_keeps_waiting_for_a_replica_that_a_reconnected_peer_lists_in_its_last_quorum() -> None:
    """Replica "a" reconnects first. The drain request for "b" is resent when "b" reconnects later."""
    drain = DrainDuringRestart({"a": 0.5, "b": 1.5}, in_quorum=True)
    wait_for_drain(drain.draining, drain.fetch_snapshot, drain.request_drain, drain.pause)
    assert drain.requested_at == [1.5]


def test_the_drained_replica_gets_more_time_to_reconnect_whenever_a_peer_reconnects() -> None:
    drain = DrainDuringRestart({"a": 1.5, "b": 3.0})
    wait_for_drain(drain.draining, drain.fetch_snapshot, drain.request_drain, drain.pause)
    assert drain.requested_at == [3.0]
