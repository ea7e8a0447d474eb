"""Hypothesis stateful tests of the server that combines the quorum requests and votes of a group's ranks.

A round is one quorum request followed by one commit vote. ``CorrectRanks`` follows the protocol while
messages are lost and the server is replaced by one without state. Each round must still have exactly one
commit decision, and may commit only if all ranks voted yes. ``ArbitraryRanks`` sends arbitrary messages, and
the server's memory use must stay bounded.
"""

from __future__ import annotations

from math import inf
from typing import Any

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from procguard.client.group.core import Answer, Effect, GroupCore, Request
from procguard.client.group.decisions import DecisionLog
from procguard.wire import codec
from procguard.wire.group_messages import (
    GROUP,
    CommitDecision,
    GroupFormed,
    GroupReusesQuorum,
    RankRequest,
    StandingId,
    Vote,
)
from procguard.wire.messages import (
    Quorum,
    QuorumFormed,
    QuorumId,
    QuorumRequest,
    QuorumWaiting,
    Rank,
    Reason,
)
from procguard.wire.protocol import KINDS, Message
from tests.client.fakes import EPOCH, TOKEN, incarnation_id, participant
from tests.wire.test_codec import strategy_for

SIZE_MAX = 3
INCARNATION = incarnation_id(1)
TTL_S = 60.0
STANDING_QUORUM = StandingId(QuorumId(EPOCH, 1), 1)
EFFECTS_MAX = 8
ROUNDS_TO_END = 10
"""The number of retries that the ranks get to finish their last round. Each lost message needs one."""


class OneRank:
    """The state of a rank: its round, that round's quorum, its vote, and the last commit decision."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.round = 0
        self.formed: GroupFormed | GroupReusesQuorum | None = None
        self.vote: bool | None = None
        self.last: CommitDecision | None = None
        self.reused_round = 0

    @property
    def peer(self) -> bytes:
        return f"peer {self.number}".encode()

    @property
    def is_idle(self) -> bool:
        """Whether the rank has no round in progress."""
        return self.round == 0 or (self.last is not None and self.last.round == self.round)

    def pending_message(self) -> RankRequest | Vote | None:
        """Return the message that the rank repeats until it is answered."""
        if self.is_idle:
            return None
        if self.formed is None:
            entry = (Rank(f"handle {self.number}", ""),)
            asks = participant("a", round=self.round, ranks=entry)
            cached_quorum = STANDING_QUORUM if self.last is not None and self.last.commits else None
            return RankRequest(self.number, TTL_S, EPOCH, asks, self.last, cached_quorum, self.reused_round)
        if self.vote is None:
            return None
        return Vote(self.number, INCARNATION, self.round, self.vote, self.reused_round)

    def receive(self, message: Any) -> None:
        if (
            isinstance(message, GroupFormed | GroupReusesQuorum)
            and message.round == self.round
            and self.formed is None
        ):
            self.formed = message
            if isinstance(message, GroupReusesQuorum):
                self.reused_round = message.round
        elif isinstance(message, CommitDecision) and message.round == self.round and self.vote is not None:
            self.last = message

    def next_round(self) -> None:
        self.round += 1
        self.formed, self.vote = None, None


class CorrectRanks(RuleBasedStateMachine):
    """Ranks that follow the protocol and resend unanswered messages, as ``GroupClient`` does.

    A message is either delivered immediately or lost, because a connection preserves order.
    """

    @initialize(size=st.integers(2, SIZE_MAX))
    def begin(self, size: int) -> None:
        self.ranks = [OneRank(number) for number in range(size)]
        self.now = 0.0
        self.unreachable: set[int] = set()
        self.verdicts: dict[int, bool] = {}
        self.votes: dict[int, dict[int, bool]] = {}
        self.asked: QuorumRequest | None = None
        self.quorums: dict[int, QuorumFormed] = {}
        self.replace_server()

    @rule()
    def replace_server(self) -> None:
        self.group = GroupCore(TOKEN, INCARNATION, len(self.ranks))

    @rule(unreachable=st.sets(st.integers(0, SIZE_MAX - 1), max_size=SIZE_MAX))
    def set_unreachable_ranks(self, unreachable: set[int]) -> None:
        """Drop the server's messages to these ranks from now on."""
        self.unreachable = unreachable

    @rule(number=st.integers(0, SIZE_MAX - 1))
    def begins_a_round(self, number: int) -> None:
        """Start the next round, with or without voting, unless another rank is still in an earlier round."""
        rank = self.ranks[number % len(self.ranks)]
        behind = min(other.round for other in self.ranks)
        if rank.round == behind and (rank.is_idle or (rank.formed and rank.vote is None)):
            rank.next_round()
            self.send_pending_message(number)

    @rule(number=st.integers(0, SIZE_MAX - 1), commits=st.sampled_from([True, True, True, False]))
    def votes_on_its_round(self, number: int, commits: bool) -> None:
        rank = self.ranks[number % len(self.ranks)]
        if rank.formed is not None and rank.vote is None:
            rank.vote = commits
            self.votes.setdefault(rank.round, {})[rank.number] = commits
            self.send_pending_message(number)

    @rule()
    def all_get_a_quorum(self) -> None:
        """Run the normal case, in which all ranks request a quorum and the lighthouse answers."""
        for rank in self.ranks:
            self.begins_a_round(rank.number)
        self.all_repeat()
        self.lighthouse_answers(False)

    @rule(
        silent=st.sets(st.integers(0, SIZE_MAX - 1), max_size=1), commits=st.sampled_from([True, True, False])
    )
    def all_vote(self, silent: set[int], commits: bool) -> None:
        for rank in self.ranks:
            if rank.number not in silent:
                self.votes_on_its_round(rank.number, commits)

    @rule(number=st.integers(0, SIZE_MAX - 1))
    def send_pending_message(self, number: int) -> None:
        rank = self.ranks[number % len(self.ranks)]
        outgoing = rank.pending_message()
        if outgoing is not None:
            assert GROUP.decode(GROUP.encode(outgoing)) == outgoing
            self.perform(self.group.receive_from_rank(rank.peer, outgoing, self.now))

    @rule()
    def all_repeat(self) -> None:
        for rank in self.ranks:
            self.send_pending_message(rank.number)

    @rule(seconds=st.sampled_from([0.1, 0.3, 1.0]))
    def time_passes(self, seconds: float) -> None:
        end = self.now + seconds
        while (due := self.group.next_deadline()) <= end:
            self.now = max(self.now, due)
            self.perform(self.group.time_passed(self.now))
            assert self.group.next_deadline() > self.now
        self.now = end

    @rule(waiting=st.booleans())
    def lighthouse_answers(self, waiting: bool) -> None:
        if self.asked is None:
            return
        asks = self.asked.participant
        if waiting:
            message: Message = QuorumWaiting(Reason.MEMBERS_MISSING, 1, 2, ("b",))
        else:
            quorum = Quorum(QuorumId(EPOCH, asks.round), "train", (asks, participant("b")))
            message = self.quorums.setdefault(asks.round, QuorumFormed(EPOCH, quorum))
        self.perform(self.group.receive(message, self.now))

    def perform(self, effects: tuple[Effect, ...]) -> None:
        assert len(effects) <= EFFECTS_MAX
        for effect in effects:
            if isinstance(effect, Request):
                self.request(effect.message)
                continue
            assert GROUP.decode(GROUP.encode(effect.message)) == effect.message
            for rank in self.ranks:
                if rank.peer in effect.peers and rank.number not in self.unreachable:
                    rank.receive(effect.message)

    def request(self, message: Any) -> None:
        assert codec.decode(codec.encode(message)) == message
        if isinstance(message, QuorumRequest):
            self.asked = message
            assert [entry.handle for entry in message.participant.ranks] == [
                f"handle {rank.number}" for rank in self.ranks
            ], "the request lists all ranks in order"
        # An AnswerWanted message requests the lighthouse's quorum for that round again
        elif message.round in self.quorums:
            self.perform(self.group.receive(self.quorums[message.round], self.now))

    @invariant()
    def each_round_has_one_decision_and_commits_only_if_unanimous(self) -> None:
        for rank in self.ranks:
            if rank.last is None:
                continue
            known = self.verdicts.setdefault(rank.last.round, rank.last.commits)
            assert rank.last.commits is known, f"two commit decisions on round {rank.last.round}"
            if known:
                votes = self.votes[rank.last.round]
                assert len(votes) == len(self.ranks)
                assert all(votes.values())

    @invariant()
    def server_stores_at_most_one_request_and_vote_per_rank(self) -> None:
        check_bounds(self.group, len(self.ranks))

    def final_round(self) -> int:
        """Without a log, only a rank may still know a commit decision. It sends it in the next round."""
        front = max(rank.round for rank in self.ranks)
        finished = [rank.is_idle for rank in self.ranks if rank.round == front]
        return front + 1 if any(finished) and not all(finished) else front

    def teardown(self) -> None:
        """Check that all ranks finish the latest round once the faults stop."""
        if not hasattr(self, "ranks"):
            return
        self.unreachable = set()
        front = self.final_round()
        for _ in range(ROUNDS_TO_END):
            for rank in self.ranks:
                if rank.formed is not None and rank.vote is None:
                    rank.vote = False
                    self.votes.setdefault(rank.round, {})[rank.number] = False
                if rank.is_idle and rank.round < front:
                    rank.next_round()
            self.all_repeat()
            self.time_passes(1.0)
            self.lighthouse_answers(False)
        self.all_repeat()
        stuck = [rank.number for rank in self.ranks if not rank.is_idle]
        assert not stuck, f"ranks {stuck} never finish their round"
        self.each_round_has_one_decision_and_commits_only_if_unanimous()


class RanksWithCollectives(CorrectRanks):
    """Ranks that wait for each other in a collective after every reply. Their servers share a log."""

    def __init__(self):
        super().__init__()
        self.words = [0, 0]

    @rule()
    def replace_server(self):
        self.group = GroupCore(TOKEN, INCARNATION, len(self.ranks), DecisionLog(self.words))

    def final_round(self):
        return max(rank.round for rank in self.ranks)

    @rule(
        missed=st.sets(st.integers(0, SIZE_MAX - 1), min_size=1), in_vote=st.booleans(), commits=st.booleans()
    )
    def server_is_killed_while_it_replies(self, missed, in_vote, commits):
        self.teardown()
        self.all_get_a_quorum()
        self.unreachable = missed if in_vote else set()
        self.all_vote(set(), commits)
        if not in_vote:
            self.unreachable = missed
            self.all_get_a_quorum()
        self.replace_server()
        self.unreachable = set()
        self.all_repeat()
        self.lighthouse_answers(False)
        assert [rank.number for rank in self.ranks if rank.pending_message() is not None] == []


def check_bounds(group: GroupCore, size: int) -> None:
    assert len(group._pending) <= size
    assert len(group._votes) <= size
    assert (group.next_deadline() < inf) == bool(group._pending)


class ArbitraryRanks(RuleBasedStateMachine):
    """Ranks that send any message that the codec accepts."""

    @initialize(size=st.integers(1, SIZE_MAX))
    def begin(self, size: int) -> None:
        self.size = size
        self.now = 0.0
        self.group = GroupCore(TOKEN, INCARNATION, size)

    @rule(
        peer=st.binary(min_size=1, max_size=2),
        rank=st.integers(0, SIZE_MAX + 1),
        number=st.integers(1, 2),
        round=st.integers(0, 4),
        ttl_s=st.sampled_from([0.0, 0.3, 60.0, 1e308]),
        ranks=st.integers(0, 2),
        last=st.none()
        | st.builds(
            CommitDecision, st.builds(incarnation_id, st.integers(1, 2)), st.integers(0, 4), st.booleans()
        ),
        epoch=st.integers(EPOCH - 1, EPOCH + 1),
    )
    def rank_requests_quorum(
        self, peer: bytes, rank: int, number: int, round: int, ttl_s: float, **fields: Any
    ) -> None:
        entries = tuple([Rank("handle", "")] * fields["ranks"])
        asks = participant("a", number, round=round, ranks=entries)
        self.perform(
            self.group.receive_from_rank(
                peer, RankRequest(rank, ttl_s, fields["epoch"], asks, fields["last"], None), self.now
            )
        )

    @rule(
        peer=st.binary(min_size=1, max_size=2),
        vote=st.builds(
            Vote,
            st.integers(0, SIZE_MAX + 1),
            st.builds(incarnation_id, st.integers(1, 2)),
            st.integers(0, 4),
            st.booleans(),
        ),
    )
    def votes(self, peer: bytes, vote: Vote) -> None:
        self.perform(self.group.receive_from_rank(peer, vote, self.now))

    @rule(message=st.one_of(strategy_for(RankRequest), strategy_for(Vote)))
    def rank_sends_any_message(self, message: RankRequest | Vote) -> None:
        self.perform(self.group.receive_from_rank(b"peer", message, self.now))

    @rule(
        epoch=st.integers(EPOCH - 1, EPOCH + 1),
        rounds=st.lists(st.tuples(st.integers(1, 2), st.integers(0, 4)), max_size=2),
    )
    def lighthouse_forms_quorum(self, epoch: int, rounds: list[tuple[int, int]]) -> None:
        members = tuple([participant("a", number, round=round) for number, round in rounds])
        quorum = Quorum(QuorumId(epoch, 7), "train", members)
        self.perform(self.group.receive(QuorumFormed(epoch, quorum), self.now))

    @rule(message=st.one_of([strategy_for(kind) for kind in KINDS.values()]))
    def lighthouse_sends_any_message(self, message: Message) -> None:
        self.perform(self.group.receive(message, self.now))

    @rule(seconds=st.sampled_from([0.0, 0.1, 1.0, 100.0]))
    def time_passes(self, seconds: float) -> None:
        self.now += seconds
        self.perform(self.group.time_passed(self.now))
        assert self.group.next_deadline() > self.now

    def perform(self, effects: tuple[Effect, ...]) -> None:
        assert len(effects) <= EFFECTS_MAX
        for effect in effects:
            if isinstance(effect, Answer):
                assert GROUP.decode(GROUP.encode(effect.message)) == effect.message
            else:
                assert codec.decode(codec.encode(effect.message)) == effect.message

    @invariant()
    def server_stores_at_most_one_request_and_vote_per_rank(self) -> None:
        check_bounds(self.group, self.size)


for machine, examples in ((CorrectRanks, 40), (RanksWithCollectives, 20), (ArbitraryRanks, 20)):
    machine.TestCase.settings = settings(
        max_examples=examples,
        stateful_step_count=40,
        suppress_health_check=[HealthCheck.too_slow],
    )
TestCorrectRanks = CorrectRanks.TestCase
TestRanksWithCollectives = RanksWithCollectives.TestCase
TestArbitraryRanks = ArbitraryRanks.TestCase
