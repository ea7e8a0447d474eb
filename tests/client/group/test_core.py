"""The group server merges the quorum requests and commit votes of the ranks in one replica group.

The server runs on rank 0 and sends one request for the whole group to the lighthouse, which forms quorums of
replicas. A round is one quorum request and the commit vote that follows it. A cached quorum is one that
replicas reuse for later steps without contacting the lighthouse. The tests call the server directly and use
virtual time.
"""

from __future__ import annotations

from itertools import permutations
from typing import Any

import pytest

from procguard.client.group.core import Answer, Effect, GroupCore, Request
from procguard.client.group.decisions import DecisionLog
from procguard.wire.divergence import StateChecksum, append_checksum
from procguard.wire.group_messages import (
    CommitDecision,
    GroupFormed,
    GroupReusesQuorum,
    GroupWaiting,
    GroupWithdrew,
    RankRequest,
    StandingId,
    Vote,
)
from procguard.wire.messages import (
    STOP_DEADLINE_S,
    AnswerWanted,
    Drain,
    Participant,
    Quorum,
    QuorumFormed,
    QuorumId,
    QuorumRequest,
    QuorumWaiting,
    Rank,
    Reason,
    StepReport,
    StopScope,
)
from procguard.wire.protocol import Message
from tests.client.fakes import EPOCH, TOKEN, incarnation_id, participant

INCARNATION = incarnation_id(1)
STANDING_QUORUM = StandingId(QuorumId(EPOCH, 7), 1)


class Ranks:
    """The ranks of a group and their server.

    Attributes:
        received: The responses that each rank received.
        requests: The requests sent to the lighthouse.
    """

    def __init__(self, size: int = 2) -> None:
        self.size = size
        self.now = 0.0
        self.received: dict[int, list[Any]] = {rank: [] for rank in range(size)}
        self.requests: list[Message] = []
        self.last: dict[int, CommitDecision] = {}
        self.replace_server()

    def replace_server(self, words=None) -> None:
        """Replace the server with a new one whose only state is the decision log in ``words``."""
        self.group = GroupCore(TOKEN, INCARNATION, self.size, DecisionLog(words))

    def ask(
        self,
        rank: int,
        round: int = 1,
        *,
        epoch: int = EPOCH,
        ttl_s: float = 60.0,
        cached_quorum: StandingId | None = None,
        **asks: Any,
    ) -> None:
        entry = (Rank(f"handle {rank}", f"metadata {rank}"),)
        request = participant("a", round=round, ranks=entry)._replace(**asks)
        self.from_rank(rank, RankRequest(rank, ttl_s, epoch, request, self.last.get(rank), cached_quorum))

    def vote(self, rank: int, commits: bool = True, round: int = 1) -> None:
        self.from_rank(rank, Vote(rank, INCARNATION, round, commits))

    def from_rank(self, rank: int, message: RankRequest | Vote) -> None:
        self.perform(self.group.receive_from_rank(f"peer {rank}".encode(), message, self.now))

    def from_lighthouse(self, message: Message) -> None:
        self.perform(self.group.receive(message, self.now))

    def form(self, round: int = 1, epoch: int = EPOCH) -> Quorum:
        """Deliver a quorum from the lighthouse to the server, and return it."""
        quorum = Quorum(QuorumId(epoch, 7), "train", (self.member(round), participant("b")))
        self.from_lighthouse(QuorumFormed(epoch, quorum))
        return quorum

    def member(self, round: int) -> Participant:
        return participant("a", round=round, world_size=self.size)

    def advance(self, seconds: float) -> None:
        end = self.now + seconds
        while self.group.next_deadline() <= end:
            self.now = max(self.now, self.group.next_deadline())
            self.perform(self.group.time_passed(self.now))
        self.now = end

    def perform(self, effects: tuple[Effect, ...]) -> None:
        for effect in effects:
            if isinstance(effect, Request):
                self.requests.append(effect.message)
                continue
            assert isinstance(effect, Answer)
            for peer in effect.peers:
                rank = int(peer.split()[1])
                self.received[rank].append(effect.message)
                if isinstance(effect.message, CommitDecision):
                    self.last[rank] = effect.message

    def answers(self, rank: int, kind: type) -> list[Any]:
        return [message for message in self.received[rank] if isinstance(message, kind)]

    def merged_requests(self) -> list[Participant]:
        return [request.participant for request in self.requests if isinstance(request, QuorumRequest)]


@pytest.fixture
def ranks() -> Ranks:
    return Ranks()


class TestQuorum:
    @pytest.mark.parametrize("order", list(permutations(range(3))))
    def test_one_merged_request_goes_to_the_lighthouse_after_all_ranks_have_requested_a_quorum(
        self, order: tuple[int, ...]
    ) -> None:
        ranks = Ranks(3)
        for rank in order[:2]:
            ranks.ask(rank)
        assert not ranks.merged_requests()
        ranks.ask(order[2])
        (merged,) = ranks.merged_requests()
        assert [rank.handle for rank in merged.ranks] == ["handle 0", "handle 1", "handle 2"]
        assert (merged.world_size, merged.round, merged.incarnation) == (3, 1, INCARNATION)

    def test_all_ranks_receive_the_quorum_and_a_rank_that_repeats_its_request_receives_it_again(
        self, ranks: Ranks
    ) -> None:
        ranks.ask(0)
        ranks.ask(1)
        quorum = ranks.form()
        formed = GroupFormed(EPOCH, 1, quorum)
        assert [ranks.answers(rank, GroupFormed) for rank in (0, 1)] == [[formed], [formed]]
        ranks.ask(1)
        assert ranks.answers(1, GroupFormed) == [formed, formed]
        assert len(ranks.merged_requests()) == 1

    def test_the_server_resends_its_quorum_request_while_the_lighthouse_does_not_respond(
        self, ranks: Ranks
    ) -> None:
        ranks.ask(0)
        ranks.ask(1)
        ranks.advance(1.0)
        repeated = ranks.merged_requests()
        assert len(repeated) >= 4
        assert all(request == repeated[0] for request in repeated)

    def test_the_merged_request_contains_the_lowest_step_of_all_ranks(self, ranks: Ranks) -> None:
        ranks.ask(0, step=7, committed_in=5, commit_failures=0)
        ranks.ask(1, step=6, committed_in=9, commit_failures=2, shrink_only=True)
        (merged,) = ranks.merged_requests()
        assert (merged.step, merged.committed_in) == (6, 9)
        assert (merged.commit_failures, merged.shrink_only) == (2, True)

    def test_the_merged_request_contains_the_state_checksums_of_all_ranks(self, ranks: Ranks) -> None:
        for rank in range(2):
            ranks.ask(rank, data=append_checksum(b"a model", StateChecksum(True, (rank,))))
        assert ranks.merged_requests()[0].data == append_checksum(b"a model", StateChecksum(True, (0, 1)))

    def test_a_waiting_rank_is_notified_of_the_ranks_that_have_not_requested_a_quorum_yet(
        self, ranks: Ranks
    ) -> None:
        ranks.ask(1)
        ranks.advance(0.2)
        assert ranks.answers(1, GroupWaiting)[-1] == GroupWaiting(1, (0,), None)

    def test_the_lighthouses_reason_for_not_forming_a_quorum_is_forwarded_to_all_ranks(
        self, ranks: Ranks
    ) -> None:
        ranks.ask(0)
        ranks.ask(1)
        why = QuorumWaiting(Reason.TOO_FEW_REPLICAS, 1, 2, ())
        ranks.from_lighthouse(why)
        assert [ranks.answers(rank, GroupWaiting)[-1] for rank in (0, 1)] == [GroupWaiting(1, (), why)] * 2

    def test_a_ranks_quorum_request_is_dropped_after_its_ttl_expires(self, ranks: Ranks) -> None:
        ranks.ask(0, ttl_s=0.3)
        ranks.advance(1.0)
        ranks.ask(1)
        ranks.advance(1.0)
        assert not ranks.merged_requests()

    def test_a_quorum_for_another_round_or_from_before_a_lighthouse_restart_is_ignored(
        self, ranks: Ranks
    ) -> None:
        ranks.ask(0, round=2)
        ranks.ask(1, round=2)
        ranks.form(round=1)
        ranks.form(round=2, epoch=EPOCH - 1)
        assert not ranks.answers(0, GroupFormed)
        ranks.form(round=2)
        assert ranks.answers(0, GroupFormed)

    def test_a_vote_in_progress_completes_after_the_group_is_evicted_and_rejoins(self, ranks: Ranks) -> None:
        ranks.vote(0)
        ranks.group.rejoined(incarnation_id(2))
        ranks.from_rank(1, Vote(1, incarnation_id(2), 1, True))
        assert [ranks.last[rank].commits for rank in (0, 1)] == [True, True]

    def test_after_an_eviction_the_server_requests_a_quorum_only_once_all_ranks_have_rejoined(
        self, ranks: Ranks
    ) -> None:
        ranks.group.rejoined(incarnation_id(2))
        ranks.ask(0, incarnation=incarnation_id(2))
        ranks.ask(1)
        ranks.advance(1.0)
        assert not any(isinstance(each, QuorumRequest) for each in ranks.requests)
        assert (ranks.received[0][-1].ranks, ranks.received[1]) == ((1,), [])
        ranks.ask(1, incarnation=incarnation_id(2))
        assert ranks.requests[-1].participant.incarnation == incarnation_id(2)

    def test_messages_from_before_a_group_restart_or_with_invalid_rank_information_are_ignored(
        self, ranks: Ranks
    ) -> None:
        ranks.ask(0, incarnation=incarnation_id(0))
        ranks.ask(1, incarnation=incarnation_id(0))
        request = participant("a", ranks=(Rank("", ""),))
        ranks.from_rank(0, RankRequest(2, 60.0, EPOCH, request, None, None))
        ranks.from_rank(0, RankRequest(0, 60.0, EPOCH, request._replace(ranks=()), None, None))
        ranks.from_rank(0, Vote(0, incarnation_id(0), 1, True))
        ranks.advance(1.0)
        assert not ranks.requests
        assert ranks.received == {0: [], 1: []}


class TestCommit:
    @pytest.mark.parametrize(
        ("votes", "commits"),
        [((True, True), True), ((True, False), False), ((False, True), False), ((False, False), False)],
    )
    def test_a_step_commits_only_if_all_ranks_vote_yes(
        self, ranks: Ranks, votes: tuple[bool, ...], commits: bool
    ) -> None:
        ranks.vote(0, votes[0])
        assert not ranks.received[0]
        ranks.vote(1, votes[1])
        assert ranks.received == {
            0: [CommitDecision(INCARNATION, 1, commits)],
            1: [CommitDecision(INCARNATION, 1, commits)],
        }

    def test_a_duplicate_vote_counts_once_and_a_vote_after_the_decision_gets_that_decision_again(
        self, ranks: Ranks
    ) -> None:
        ranks.vote(0)
        ranks.vote(0)
        assert not ranks.received[0]
        ranks.vote(1)
        ranks.vote(0)
        assert len(ranks.answers(0, CommitDecision)) == 2

    def test_a_rank_that_starts_the_next_round_without_voting_counts_as_voting_no(self, ranks: Ranks) -> None:
        ranks.vote(0)
        ranks.ask(1, round=2)
        assert ranks.answers(0, CommitDecision) == [CommitDecision(INCARNATION, 1, False)]

    def test_a_vote_on_an_older_round_is_ignored(self, ranks: Ranks) -> None:
        for round in (1, 2):
            ranks.vote(0, round=round)
            ranks.vote(1, round=round)
        ranks.vote(0, False, round=1)
        assert ranks.answers(0, CommitDecision)[-1].round == 2


class TestServerReplacement:
    """The group server fails and is replaced by a new one that has no state."""

    def test_a_replacement_server_delivers_the_quorum_after_the_ranks_resend_their_requests(
        self, ranks: Ranks
    ) -> None:
        ranks.ask(0)
        ranks.ask(1)
        ranks.replace_server()
        ranks.ask(1)
        assert ranks.requests[-1] == AnswerWanted(TOKEN, INCARNATION, 1)
        ranks.ask(0)
        assert len(ranks.merged_requests()) == 2
        ranks.form()
        assert ranks.answers(0, GroupFormed) == ranks.answers(1, GroupFormed) != []

    def test_a_replacement_server_delivers_the_quorum_even_if_only_one_rank_resends_its_request(
        self, ranks: Ranks
    ) -> None:
        ranks.ask(0)
        ranks.ask(1)
        ranks.replace_server()
        ranks.ask(1)
        ranks.form()
        assert len(ranks.answers(1, GroupFormed)) == 1

    def test_a_replacement_server_delivers_the_previous_rounds_quorum_to_a_rank_that_is_behind(
        self, ranks: Ranks
    ) -> None:
        ranks.replace_server()
        ranks.ask(0, round=2)
        ranks.ask(1, round=1)
        assert ranks.requests[-2:] == [
            AnswerWanted(TOKEN, INCARNATION, 1),
            AnswerWanted(TOKEN, INCARNATION, 2),
        ]
        quorum = ranks.form(1)
        assert ranks.answers(1, GroupFormed) == [GroupFormed(EPOCH, 1, quorum)]
        assert not ranks.answers(0, GroupFormed)
        ranks.ask(1, round=2)
        assert [merged.round for merged in ranks.merged_requests()] == [2]
        ranks.form(2)
        assert [formed.round for formed in ranks.answers(0, GroupFormed)] == [2]

    def test_a_replacement_server_makes_the_commit_decision_only_after_all_ranks_resend_votes(
        self, ranks: Ranks
    ) -> None:
        ranks.vote(0)
        ranks.replace_server()
        ranks.vote(1)
        assert not ranks.received[1]
        ranks.vote(0)
        assert ranks.received[0] == ranks.received[1] == [CommitDecision(INCARNATION, 1, True)]

    @pytest.mark.parametrize("commits", [True, False])
    def test_a_replacement_server_resends_the_commit_decision_to_a_rank_that_missed_it(
        self, ranks: Ranks, commits: bool
    ) -> None:
        """Rank 1 votes again and waits until rank 0's next quorum request brings the server the decision."""
        ranks.vote(0, commits)
        ranks.vote(1)
        ranks.received[1].clear()  # simulate the loss of the commit decision on its way to rank 1
        ranks.replace_server()
        ranks.vote(1)
        ranks.ask(0, round=2)
        assert ranks.answers(1, CommitDecision) == [CommitDecision(INCARNATION, 1, commits)]
        ranks.ask(1, round=2)
        assert [merged.round for merged in ranks.merged_requests()] == [2]

    def test_a_replacement_server_learns_the_last_commit_decision_from_a_ranks_quorum_request(
        self, ranks: Ranks
    ) -> None:
        """Rank 0's next request contains the decision. Rank 1 missed it, votes again and receives it."""
        ranks.vote(0)
        ranks.vote(1)
        ranks.received[1].clear()
        ranks.replace_server()
        ranks.ask(0, round=2)
        ranks.vote(1)
        assert ranks.answers(1, CommitDecision) == [CommitDecision(INCARNATION, 1, True)]


# --- cached quorums and graceful stops ---


@pytest.fixture
def ranks_after_commit() -> Ranks:
    """Return a group of two ranks that has formed a quorum and committed one step."""
    ranks = Ranks()
    for rank in range(2):
        ranks.ask(rank)
    ranks.form()
    for rank in range(2):
        ranks.vote(rank)
    ranks.requests.clear()
    return ranks


def test_the_cached_quorum_is_reused_without_a_lighthouse_request_if_all_ranks_may_reuse_it(
    ranks_after_commit: Ranks,
) -> None:
    for round in (2, 3):
        for rank in range(2):
            ranks_after_commit.ask(rank, round, cached_quorum=STANDING_QUORUM)
        assert [ranks_after_commit.received[rank][-1] for rank in range(2)] == [GroupReusesQuorum(round)] * 2
    ranks_after_commit.ask(0, 3, cached_quorum=STANDING_QUORUM, epoch=EPOCH + 1)
    assert ranks_after_commit.received[0][-2:] == [GroupReusesQuorum(3)] * 2, (
        "a later epoch does not change the answer"
    )
    assert ranks_after_commit.requests == []


@pytest.mark.parametrize("other_cached_quorum", [None, STANDING_QUORUM._replace(formation=2)])
@pytest.mark.parametrize("rank_with_lease", [0, 1])
def test_a_new_quorum_is_requested_if_the_ranks_do_not_all_have_the_same_cached_quorum(
    ranks_after_commit: Ranks, rank_with_lease: int, other_cached_quorum: StandingId | None
) -> None:
    for rank in range(2):
        ranks_after_commit.ask(
            rank, 2, cached_quorum=STANDING_QUORUM if rank == rank_with_lease else other_cached_quorum
        )
    assert [type(request) for request in ranks_after_commit.requests] == [QuorumRequest]


def test_the_cached_quorum_is_still_reused_after_the_group_server_is_replaced(
    ranks_after_commit: Ranks,
) -> None:
    ranks_after_commit.replace_server()
    for rank in range(2):
        ranks_after_commit.ask(rank, 2, cached_quorum=STANDING_QUORUM)
    assert [ranks_after_commit.received[rank][-1] for rank in range(2)] == [GroupReusesQuorum(2)] * 2


def test_the_merged_request_allows_quorum_caching_only_if_all_ranks_allow_it() -> None:
    for second in (True, False):
        ranks = Ranks()
        ranks.ask(0, can_stand=True)
        ranks.ask(1, can_stand=second)
        request = ranks.requests[-1]
        assert isinstance(request, QuorumRequest)
        assert request.participant.can_stand is second


def test_the_merged_request_asks_to_stop_the_group_if_one_rank_requests_a_stop(
    ranks_after_commit: Ranks,
) -> None:
    ranks_after_commit.ask(0, 2)
    ranks_after_commit.ask(1, 2, stops=StopScope.GROUP)
    (request,) = ranks_after_commit.requests
    assert isinstance(request, QuorumRequest)
    assert request.participant.stops is StopScope.GROUP


def waiting_to_stop(ranks, is_drained=False):
    """Make a stopping group request a quorum, and advance to just before it would withdraw the request."""
    ranks.ask(0, 2)
    ranks.ask(1, 2, **({} if is_drained else {"stops": StopScope.GROUP, "stop_reason": "new disk"}))
    if is_drained:
        ranks.from_lighthouse(Drain("train", "a", INCARNATION, StopScope.GROUP, "new disk"))
    ranks.advance(STOP_DEADLINE_S - 0.01)
    assert all(request.ttl_s for request in ranks.requests)


def test_a_stopping_group_withdraws_its_quorum_request_sooner_if_it_already_waited_for_peers(
    ranks_after_commit,
):
    """A group that is asked to stop waits a limited time for other replicas.

    The time that its last step spent waiting in collectives counts toward this limit.
    """
    for rank in 0, 1:
        ranks_after_commit.ask(
            rank, 2, stops=StopScope.GROUP, report=StepReport(waited_s=STOP_DEADLINE_S - 1)
        )
    ranks_after_commit.advance(0.9)
    assert ranks_after_commit.requests[-1].ttl_s
    ranks_after_commit.advance(0.4)
    assert not ranks_after_commit.requests[-1].ttl_s


@pytest.mark.parametrize("is_drained", [False, True])
def test_a_stopping_group_that_gets_no_quorum_withdraws_its_request_and_notifies_all_ranks(
    ranks_after_commit, is_drained
):
    """The stop is requested by a rank or, if ``is_drained``, by the lighthouse."""
    waiting_to_stop(ranks_after_commit, is_drained)
    ranks_after_commit.advance(2.0)
    withdrawal = ranks_after_commit.requests[-1]
    assert (withdrawal.ttl_s, withdrawal.participant.stops) == (0.0, StopScope.GROUP)
    forgoes = GroupWithdrew(2, StopScope.GROUP, "new disk")
    assert [ranks_after_commit.answers(rank, GroupWithdrew) for rank in range(2)] == [[forgoes]] * 2
    ranks_after_commit.form(2)
    ranks_after_commit.ask(0, 2)
    assert ranks_after_commit.received[0][-2:] == [forgoes] * 2, "the decision is final"


def test_a_quorum_that_arrives_just_after_a_stopping_group_withdrew_its_request_is_delivered(
    ranks_after_commit,
):
    """The lighthouse may have formed the quorum before it received the withdrawal."""
    waiting_to_stop(ranks_after_commit)
    ranks_after_commit.advance(0.3)
    assert ranks_after_commit.requests[-1].ttl_s == 0.0
    quorum = ranks_after_commit.form(2)
    ranks_after_commit.advance(10.0)
    assert [ranks_after_commit.received[rank][-1] for rank in range(2)] == [GroupFormed(EPOCH, 2, quorum)] * 2


@pytest.mark.parametrize("other_rank_request", [None, {"step": 99}], ids=["absent", "at another step"])
def test_a_stopping_group_keeps_waiting_for_a_quorum_if_a_rank_is_absent_or_at_another_step(
    ranks_after_commit, other_rank_request
):
    ranks_after_commit.ask(0, 2, stops=StopScope.GROUP)
    if other_rank_request:
        ranks_after_commit.ask(1, 2, **other_rank_request)
    ranks_after_commit.advance(4 * STOP_DEADLINE_S)
    assert ranks_after_commit.answers(0, GroupWithdrew) == []


@pytest.mark.parametrize("scope", [StopScope.GROUP, StopScope.JOB])
def test_a_replacement_server_repeats_a_withdrawal_to_the_rank_that_missed_it(ranks, scope):
    ranks.replace_server(words := [0, 0])
    ranks.ask(0)
    ranks.ask(1, stops=scope)
    ranks.advance(STOP_DEADLINE_S + 2)
    ranks.received[0].clear()
    ranks.replace_server(words)
    ranks.ask(0)
    assert ranks.received[0] == [GroupWithdrew(1, scope, "")]


def test_a_replacement_server_repeats_a_decision_that_its_predecessor_makes_during_the_handover():
    old, new, words = Ranks(), Ranks(), [0, 0]
    for server in old, new:
        server.replace_server(words)
        server.ask(0, cached_quorum=STANDING_QUORUM)
    old.ask(1, cached_quorum=STANDING_QUORUM)
    new.ask(0, cached_quorum=STANDING_QUORUM)
    assert new.received[0] == [GroupReusesQuorum(1)]


def test_a_late_decision_of_an_outgoing_server_does_not_replace_a_newer_one():
    log, newer = DecisionLog(), CommitDecision(INCARNATION, 2, False)
    log.record(newer)
    log.record(CommitDecision(INCARNATION, 1, True))
    assert log.commit_decision(INCARNATION) == newer
