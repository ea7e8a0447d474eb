"""``GroupClient`` sends one rank's quorum requests and commit votes to the group server.

A replica group is the set of ranks that hold one model replica. Its group server runs on rank 0, decides
whether the group commits a step, and requests quorums from the lighthouse (the server that coordinates all
replicas). The tests use a real group server, a fake transport and a virtual clock.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import pytest

from procguard.client.group.client import DECISION_GRACE_S, GroupClient, VoteWait
from procguard.client.group.core import Answer, Effect, GroupCore
from procguard.errors import QuorumTimeout, ReplicaGroupLost, UsageError
from procguard.wire.group_messages import (
    GROUP,
    CommitDecision,
    GroupReusesQuorum,
    RankRequest,
    StandingId,
    Vote,
)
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
from tests.client.fakes import EPOCH, TOKEN, Clock, FakeTransport, incarnation_id, participant
from tests.harness.waiting import DEADLINE_S

INCARNATION = incarnation_id(1)


class Harness:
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
        self.wires: list[FakeTransport] = []
        self.servers: dict[tuple[str, int], GroupCore] = {}
        self.rank_0: Callable[[GroupCore], tuple[Effect, ...]] = lambda group: ()
        self.lighthouse: Any = None
        self.client = GroupClient(
            "g", 1, self._lookup, self._connect, Member(None), self.clock, self.clock.advance
        )

    def _lookup(self, timeout_s: float) -> tuple[str, int] | None:
        self.lookups += 1
        if self.where is None:
            self.clock.advance(timeout_s)
        return self.where

    def _connect(self, host: str, port: int) -> FakeTransport:
        where = (host, port)
        self.connected.append(where)
        group = self.servers.setdefault(where, GroupCore(TOKEN, INCARNATION, 2))
        wire = FakeTransport(self.clock, GROUP.decode, GROUP.encode)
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
    return lambda group: group.receive_from_rank(b"rank 0", Vote(0, INCARNATION, round, commits), 0.0)


@pytest.fixture
def harness() -> Iterator[Harness]:
    harness = Harness()
    yield harness
    harness.client.close()


def test_the_client_looks_up_the_group_servers_address_and_gets_a_quorum_from_it(harness: Harness) -> None:
    quorum = Quorum(QuorumId(EPOCH, 7), "train", (participant("g", round=1, world_size=2),))
    harness.lighthouse = QuorumFormed(EPOCH, quorum)
    assert harness.ask() == quorum
    assert harness.connected == [("node0", 1)]


def test_the_client_returns_the_cached_quorum_if_all_ranks_may_reuse_it(harness: Harness) -> None:
    """The lighthouse does not respond in the second step, so the quorum can only come from the cache."""
    quorum = Quorum(QuorumId(EPOCH, 7), "train", (participant("g", round=1, world_size=2),), 3)
    harness.lighthouse = QuorumFormed(EPOCH, quorum)
    harness.ask()
    harness.lighthouse = None
    stands = StandingId(quorum.quorum_id, 3)
    harness.rank_0 = lambda group: group.receive_from_rank(
        b"rank 0", RankRequest(0, 9.0, EPOCH, asks(2), None, stands), 0.0
    )
    assert harness.client.quorum(asks(2), EPOCH + 1, 10.0, can_reuse=True).quorum == quorum


@pytest.mark.parametrize("skips_vote", [False, True])
def test_a_new_server_without_a_log_learns_of_a_reuse_from_the_rank_that_received_it(harness, skips_vote):
    quorum = Quorum(QuorumId(EPOCH, 7), "train", (participant("g", round=1, world_size=2),), 3)
    harness.lighthouse = QuorumFormed(EPOCH, quorum)
    harness.ask()
    request = RankRequest(0, 9.0, EPOCH, asks(2), None, StandingId(quorum.quorum_id, 3))
    harness.lighthouse, harness.rank_0 = None, lambda group: group.receive_from_rank(b"rank 0", request, 0.0)
    harness.client.quorum(asks(2), EPOCH, 10.0, can_reuse=True)
    harness.silent.add(harness.where)
    harness.where, harness.rank_0 = ("node0", 2), lambda group: ()
    with pytest.raises(QuorumTimeout if skips_vote else ReplicaGroupLost):
        if skips_vote:
            harness.client.quorum(asks(3), EPOCH, 10.0)
        else:
            harness.client.vote(INCARNATION, 2, True, 10.0)
    effects = harness.servers[harness.where].receive_from_rank(b"rank 0", request, harness.clock.now)
    assert effects == (Answer((b"rank 0",), GroupReusesQuorum(2)),)


@pytest.mark.parametrize("commits", [True, False])
def test_vote_returns_the_groups_commit_decision(harness: Harness, commits: bool) -> None:
    harness.rank_0 = rank_0_votes(commits)
    assert harness.client.vote(INCARNATION, 1, True, 10.0) is commits
    assert harness.client.vote(INCARNATION, 1, True, 10.0) is commits, (
        "a repeated vote gets the same decision"
    )


def test_a_quorum_request_includes_the_commit_decision_of_the_previous_step(harness: Harness) -> None:
    harness.rank_0 = rank_0_votes(True)
    harness.client.vote(INCARNATION, 1, True, 10.0)
    with pytest.raises(QuorumTimeout):
        harness.client.quorum(asks(2), EPOCH, 0.1)
    assert harness.wires[-1].sent[-1].last == CommitDecision(INCARNATION, 1, True)


def test_the_client_finds_a_group_server_that_moved_to_another_port(harness: Harness) -> None:
    harness.rank_0 = rank_0_votes(True)
    harness.client.vote(INCARNATION, 1, True, 10.0)
    harness.silent.add(("node0", 1))
    harness.where = ("node0", 2)
    harness.rank_0 = rank_0_votes(True, round=2)
    began_at = harness.clock.now
    assert harness.client.vote(INCARNATION, 2, True, 10.0)
    assert harness.connected == [("node0", 1), ("node0", 2)]
    assert harness.clock.now < began_at + 0.5, "the lookup follows two unanswered requests"
    old = harness.wires[0]
    assert (old.reconnects, old.is_closed) == (1, True), "closing must not wait for the undelivered vote"


def test_the_client_reconnects_to_an_unresponsive_group_server_until_the_vote_times_out(
    harness: Harness,
) -> None:
    harness.silent.add(("node0", 1))
    with pytest.raises(ReplicaGroupLost, match=r"ranks of replica g did not all vote .* within 2 s"):
        harness.client.vote(INCARNATION, 1, True, 2.0)
    assert harness.wires[0].reconnects > 0
    assert len(harness.connected) == 1


def test_a_quorum_timeout_error_states_which_ranks_or_replicas_were_missing(harness: Harness) -> None:
    with pytest.raises(QuorumTimeout, match="no quorum within 1 s: rank 0 of replica g did not answer"):
        harness.ask(1.0)
    harness.rank_0 = lambda group: group.time_passed(harness.clock.now)
    with pytest.raises(QuorumTimeout, match="waiting for ranks 0 of replica g"):
        harness.ask(1.0)
    waiting = QuorumWaiting(Reason.TOO_FEW_REPLICAS, 1, 2, ())
    harness.lighthouse = waiting
    harness.rank_0 = lambda group: group.receive_from_rank(
        b"rank 0", RankRequest(0, 9.0, EPOCH, asks(1), None, None), harness.clock.now
    )
    with pytest.raises(QuorumTimeout, match="too few replicas are ready, 1 of 2"):
        harness.ask(1.0)


def test_a_quorum_timeout_error_states_that_the_group_server_has_a_different_authentication_key(
    harness: Harness,
) -> None:
    harness.silent.add(("node0", 1))
    with pytest.raises(QuorumTimeout):
        harness.ask(1.0)
    harness.wires[0].explanation = "the server has a different key"
    with pytest.raises(
        QuorumTimeout, match=r"did not answer: the server has a different key; all ranks of a replica use"
    ):
        harness.ask(1.0)


def test_the_server_address_lookup_is_retried_until_the_timeout(harness: Harness) -> None:
    harness.where = None
    with pytest.raises(QuorumTimeout, match="rank 0 of replica g did not answer"):
        harness.ask(5.0)
    assert harness.lookups >= 3
    assert not harness.connected


def test_pending_and_later_calls_raise_after_the_replica_group_fails(harness: Harness) -> None:
    lost = ReplicaGroupLost("rank 0 has died")
    caught: list[BaseException] = []

    def request_quorum() -> None:
        try:
            harness.ask(600.0)
        except ReplicaGroupLost as error:
            caught.append(error)

    harness.where = ("node0", 1)
    wire_made = threading.Event()
    connect = harness._connect

    def connect_blocking(host: str, port: int) -> FakeTransport:
        wire = connect(host, port)
        wire.waits_in_real_time = True
        wire_made.set()
        return wire

    harness.client._connect = connect_blocking
    waiting = threading.Thread(target=request_quorum)
    waiting.start()
    assert wire_made.wait(DEADLINE_S)
    assert harness.wires[0].is_waiting.wait(DEADLINE_S)
    harness.client.abort(lost)
    waiting.join(DEADLINE_S)
    assert caught == [lost]
    with pytest.raises(ReplicaGroupLost):
        harness.client.vote(INCARNATION, 1, True, 10.0)


def test_after_a_rank_leaves_a_vote_can_still_complete_but_only_within_a_short_grace_period(
    harness: Harness,
) -> None:
    """A quorum request raises ``ReplicaGroupLost``, as does a vote that gets no decision in that period."""
    harness.client.on_rank_left(ReplicaGroupLost("left"))
    with pytest.raises(ReplicaGroupLost):
        harness.client.quorum(asks(1), EPOCH, 10.0)
    harness.rank_0 = rank_0_votes(True)
    assert harness.client.vote(INCARNATION, 1, True, 10.0)
    harness.rank_0 = lambda group: ()
    began_at = harness.clock.now
    with pytest.raises(ReplicaGroupLost):
        harness.client.vote(INCARNATION, 2, True, 60.0)
    assert harness.clock.now < began_at + 2 * DECISION_GRACE_S


def test_a_vote_after_close_raises_usage_error(harness: Harness) -> None:
    harness.rank_0 = rank_0_votes(True)
    harness.client.vote(INCARNATION, 1, True, 10.0)
    harness.client.close()
    assert harness.wires[0].is_closed
    with pytest.raises(UsageError, match="shut down"):
        harness.client.vote(INCARNATION, 2, True, 10.0)


class Member:
    """A fake connection to the lighthouse, which reports that another replica is at ``peer_step``."""

    incarnation = INCARNATION

    def __init__(self, peer_step: int | None) -> None:
        self.peer_step, self.blocked = peer_step, []

    def set_request_count(self, number: int) -> None:
        pass

    def request_eviction(self, incarnation: Any, text: str) -> None:
        self.blocked.append(text)


@pytest.mark.parametrize(
    ("peer_step", "is_evicted", "error", "expected_wait_s"),
    [
        (5, False, "", 120),
        (5, True, "", 60),
        (5, False, "OOM", 13),
        (0, False, "", 600),
        (0, True, "", 600),
        (0, False, "OOM", 600),
    ],
)
def test_a_vote_times_out_sooner_only_if_another_replica_is_at_a_later_step(
    peer_step, is_evicted, error, expected_wait_s
):
    """If no other replica is ahead, a restart could lose progress, so a longer timeout applies.

    If one is ahead, an eviction or an error on this rank shortens the wait further.
    """
    harness, member = Harness(), Member(peer_step)
    client = GroupClient(
        "g", 1, harness._lookup, harness._connect, member, harness.clock, harness.clock.advance
    )
    if is_evicted:
        client.on_evicted(INCARNATION, Cause(CauseKind.STOPPED))
    began_at = harness.clock.now
    with pytest.raises(ReplicaGroupLost):
        client.vote(INCARNATION, 1, not error, 120.0, VoteWait(600.0, error, step_s=1.0))
    assert harness.clock.now - began_at == pytest.approx(expected_wait_s, abs=1)
    assert bool(member.blocked) is bool(error)
    client.close()
    harness.client.close()


def test_time_during_which_the_process_is_suspended_does_not_count_toward_the_vote_timeout():
    harness = Harness()

    def suspend_once(group):
        harness.clock.advance(3600.0)
        harness.rank_0 = rank_0_votes(True)
        return ()

    harness.rank_0 = suspend_once
    assert harness.client.vote(INCARNATION, 1, True, 2.0)
    harness.client.close()
