"""A rank's calls to a real ``GroupCore``, over a fake transport and a virtual clock."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import pytest

from procguard.client.group.client import VERDICT_GRACE_S, GroupClient, VoteWait
from procguard.client.group.core import Answer, Effect, GroupCore
from procguard.errors import QuorumTimeout, ReplicaGroupLost, UsageError
from procguard.wire.group_messages import GROUP, RankAsks, Stands, Verdict, Vote
from procguard.wire.messages import (
    Cause,
    CauseKind,
    Participant,
    Quorum,
    QuorumFormed,
    QuorumId,
    QuorumWaiting,
    Rank,
    Reason,
)
from tests.client.fakes import DEADLINE_S, EPOCH, TOKEN, Clock, FakeWire, life, participant

LIFE = life(1)


class Stage:
    """Rank 1 of 2, the group server that it must look up, and a scripted rank 0.

    Attributes:
        where: The address that the lighthouse returns for a lookup.
        silent: The addresses whose servers no longer respond.
        rank_0: Sends rank 0's messages to the server whenever rank 1 sends one.
    """

    def __init__(self) -> None:
        self.clock = Clock()
        self.where: tuple[str, int] | None = ("node0", 1)
        self.silent: set[tuple[str, int]] = set()
        self.lookups = 0
        self.connected: list[tuple[str, int]] = []
        self.wires: list[FakeWire] = []
        self.servers: dict[tuple[str, int], GroupCore] = {}
        self.rank_0: Callable[[GroupCore], tuple[Effect, ...]] = lambda group: ()
        self.lighthouse: Any = None
        self.client = GroupClient("g", 1, self._lookup, self._connect, self.clock, self.clock.advance)

    def _lookup(self, timeout_s: float) -> tuple[str, int] | None:
        self.lookups += 1
        if self.where is None:
            self.clock.advance(timeout_s)
        return self.where

    def _connect(self, host: str, port: int) -> FakeWire:
        where = (host, port)
        self.connected.append(where)
        group = self.servers.setdefault(where, GroupCore(TOKEN, LIFE, 2))
        wire = FakeWire(self.clock, GROUP.decode, GROUP.encode)
        wire.answers = lambda message: self._serve(where, group, message)
        self.wires.append(wire)
        return wire

    def _serve(self, where: tuple[str, int], group: GroupCore, message: Any) -> Iterable[Any]:
        if where in self.silent:
            return []
        effects = group.receive_from_rank(b"rank 1", message, self.clock.now)
        effects += self.rank_0(group)
        if self.lighthouse is not None:
            effects += group.receive(self.lighthouse, self.clock.now)
        return [e.message for e in effects if isinstance(e, Answer) and b"rank 1" in e.peers]

    def ask(self, timeout_s: float = 10.0) -> Quorum:
        return self.client.quorum(asks(1), EPOCH, timeout_s).quorum


def asks(round: int) -> Participant:
    return participant("g", round=round, ranks=(Rank("handle", "metadata"),))


def rank_0_votes(commits: bool, round: int = 1) -> Callable[[GroupCore], tuple[Effect, ...]]:
    return lambda group: group.receive_from_rank(b"rank 0", Vote(0, LIFE, round, commits), 0.0)


@pytest.fixture
def stage() -> Iterator[Stage]:
    stage = Stage()
    yield stage
    stage.client.close()


def test_the_client_looks_up_the_server_and_gets_the_quorum(stage: Stage) -> None:
    quorum = Quorum(QuorumId(EPOCH, 7), "train", (participant("g", round=1, world_size=2),))
    stage.lighthouse = QuorumFormed(EPOCH, quorum)
    assert stage.ask() == quorum
    assert stage.connected == [("node0", 1)]


def test_a_standing_quorum_is_reused_without_being_resent(stage: Stage) -> None:
    quorum = Quorum(QuorumId(EPOCH, 7), "train", (participant("g", round=1, world_size=2),), 3)
    stage.lighthouse = QuorumFormed(EPOCH, quorum)
    stage.ask()
    stage.lighthouse = None
    stands = Stands(quorum.quorum_id, 3)
    stage.rank_0 = lambda group: group.receive_from_rank(
        b"rank 0", RankAsks(0, 9.0, EPOCH, asks(2), None, stands), 0.0
    )
    assert stage.client.quorum(asks(2), EPOCH + 1, 10.0, goes_on=True).quorum == quorum


@pytest.mark.parametrize("commits", [True, False])
def test_vote_returns_the_groups_commit_decision(stage: Stage, commits: bool) -> None:
    stage.rank_0 = rank_0_votes(commits)
    assert stage.client.vote(LIFE, 1, True, 10.0) is commits
    assert stage.client.vote(LIFE, 1, True, 10.0) is commits, "asked again, it says the same"


def test_the_last_commit_decision_is_sent_with_the_next_request(stage: Stage) -> None:
    stage.rank_0 = rank_0_votes(True)
    stage.client.vote(LIFE, 1, True, 10.0)
    with pytest.raises(QuorumTimeout):
        stage.client.quorum(asks(2), EPOCH, 0.1)
    assert stage.wires[-1].sent[-1].last == Verdict(LIFE, 1, True)


def test_the_client_finds_a_server_that_moved_to_another_port(stage: Stage) -> None:
    stage.rank_0 = rank_0_votes(True)
    stage.client.vote(LIFE, 1, True, 10.0)
    stage.silent.add(("node0", 1))
    stage.where = ("node0", 2)
    stage.rank_0 = rank_0_votes(True, round=2)
    began_at = stage.clock.now
    assert stage.client.vote(LIFE, 2, True, 10.0)
    assert stage.connected == [("node0", 1), ("node0", 2)]
    assert stage.clock.now < began_at + 0.5, "after two repetitions"
    old = stage.wires[0]
    assert (old.reconnects, old.is_closed) == (1, True), "closing must not wait for the undelivered vote"


def test_the_client_reconnects_to_a_silent_server_at_the_same_address(stage: Stage) -> None:
    stage.silent.add(("node0", 1))
    with pytest.raises(ReplicaGroupLost, match=r"ranks of replica g did not all vote .* within 2 s"):
        stage.client.vote(LIFE, 1, True, 2.0)
    assert stage.wires[0].reconnects > 0
    assert len(stage.connected) == 1


def test_a_quorum_timeout_names_what_was_missing(stage: Stage) -> None:
    with pytest.raises(QuorumTimeout, match="no quorum within 1 s: rank 0 of replica g did not answer"):
        stage.ask(1.0)
    stage.rank_0 = lambda group: group.time_passed(stage.clock.now)
    with pytest.raises(QuorumTimeout, match="waiting for ranks 0 of replica g"):
        stage.ask(1.0)
    waiting = QuorumWaiting(Reason.TOO_FEW_REPLICAS, 1, 2, ())
    stage.lighthouse = waiting
    stage.rank_0 = lambda group: group.receive_from_rank(
        b"rank 0", RankAsks(0, 9.0, EPOCH, asks(1), None, None), stage.clock.now
    )
    with pytest.raises(QuorumTimeout, match="too few replicas are ready, 1 of 2"):
        stage.ask(1.0)


def test_a_quorum_timeout_explains_a_key_mismatch_within_the_group(stage: Stage) -> None:
    stage.silent.add(("node0", 1))
    with pytest.raises(QuorumTimeout):
        stage.ask(1.0)
    stage.wires[0].explanation = "who serves there holds another key"
    with pytest.raises(
        QuorumTimeout, match=r"did not answer: who serves there .*; all ranks of a replica use"
    ):
        stage.ask(1.0)


def test_the_lookup_is_retried_until_the_timeout(stage: Stage) -> None:
    stage.where = None
    with pytest.raises(QuorumTimeout, match="rank 0 of replica g did not answer"):
        stage.ask(5.0)
    assert stage.lookups >= 3
    assert not stage.connected


def test_pending_and_later_calls_raise_after_the_group_is_lost(stage: Stage) -> None:
    lost = ReplicaGroupLost("rank 0 has died")
    caught: list[BaseException] = []

    def wait() -> None:
        try:
            stage.ask(600.0)
        except ReplicaGroupLost as error:
            caught.append(error)

    stage.where = ("node0", 1)
    wire_made = threading.Event()
    connect = stage._connect

    def patient(host: str, port: int) -> FakeWire:
        wire = connect(host, port)
        wire.is_patient = True
        wire_made.set()
        return wire

    stage.client._connect = patient
    waiting = threading.Thread(target=wait)
    waiting.start()
    assert wire_made.wait(DEADLINE_S)
    assert stage.wires[0].is_waiting.wait(DEADLINE_S)
    stage.client.lost(lost)
    waiting.join(DEADLINE_S)
    assert caught == [lost]
    with pytest.raises(ReplicaGroupLost):
        stage.client.vote(LIFE, 1, True, 10.0)


def test_the_last_commit_decision_still_arrives_after_another_rank_has_left(stage: Stage) -> None:
    stage.client.left(ReplicaGroupLost("left"))
    with pytest.raises(ReplicaGroupLost):
        stage.client.quorum(asks(1), EPOCH, 10.0)
    stage.rank_0 = rank_0_votes(True)
    assert stage.client.vote(LIFE, 1, True, 10.0)
    stage.rank_0 = lambda group: ()
    began_at = stage.clock.now
    with pytest.raises(ReplicaGroupLost):
        stage.client.vote(LIFE, 2, True, 60.0)
    assert stage.clock.now < began_at + 2 * VERDICT_GRACE_S


def test_a_vote_after_close_raises_usage_error(stage: Stage) -> None:
    stage.rank_0 = rank_0_votes(True)
    stage.client.vote(LIFE, 1, True, 10.0)
    stage.client.close()
    assert stage.wires[0].is_closed
    with pytest.raises(UsageError, match="shut down"):
        stage.client.vote(LIFE, 2, True, 10.0)


class Member:
    """A rank's connection to a lighthouse that reports the given step of another replica."""

    incarnation = LIFE

    def __init__(self, peer_step: int) -> None:
        self.peer_step, self.blocked = peer_step, []

    def begin_round(self, number: int) -> None:
        pass

    def report_blocked(self, incarnation: Any, text: str) -> None:
        self.blocked.append(text)


@pytest.mark.parametrize(
    ("peer_step", "is_evicted", "error", "gives_up_s"),
    [
        (5, False, "", 120),
        (5, True, "", 60),
        (5, False, "OOM", 13),
        (0, False, "", 600),
        (0, True, "", 600),
        (0, False, "OOM", 600),
    ],
)
def test_a_vote_times_out_early_only_if_another_replica_is_ahead(peer_step, is_evicted, error, gives_up_s):
    stage, member = Stage(), Member(peer_step)
    client = GroupClient("g", 1, stage._lookup, stage._connect, stage.clock, stage.clock.advance, member)
    if is_evicted:
        client.evicted(LIFE, Cause(CauseKind.STOPPED))
    began_at = stage.clock.now
    with pytest.raises(ReplicaGroupLost):
        client.vote(LIFE, 1, not error, 120.0, VoteWait(600.0, error, step_s=1.0))
    assert stage.clock.now - began_at == pytest.approx(gives_up_s, abs=1)
    assert bool(member.blocked) is bool(error)
    client.close()
    stage.client.close()


def test_a_suspension_of_this_process_does_not_count_toward_the_timeout():
    stage = Stage()

    def suspend_once(group):
        stage.clock.advance(3600.0)
        stage.rank_0 = rank_0_votes(True)
        return ()

    stage.rank_0 = suspend_once
    assert stage.client.vote(LIFE, 1, True, 2.0)
    stage.client.close()
