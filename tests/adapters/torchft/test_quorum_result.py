"""Unit tests of the torchft adapter: which replica heals from which, request parsing, and step tracking.

A quorum is the set of replicas that train together. A replica heals by loading the training state of another
replica, the source. ``committed_in`` is the ID of the quorum that committed a replica's current state, or 0
if there is none. In each step, a rank requests a quorum and then votes on whether to commit.
"""

from __future__ import annotations

import pytest

from procguard.adapters.torchft.arguments import parse_bind
from procguard.adapters.torchft.quorum_result import compute_quorum_result
from procguard.adapters.torchft.rank_member import RoundCounter, StateOrigin
from procguard.adapters.torchft.results import QuorumResult, encode_member_data, to_torchft_quorum
from procguard.errors import ProtocolError, UsageError
from procguard.wire.messages import DATA_BYTES_MAX, Incarnation, Participant, Quorum, QuorumId, Rank


def member(name: str, step: int, committed_in: int = 0, ranks: int = 2, failures: int = 0) -> Participant:
    return Participant(
        replica_id=name,
        incarnation=Incarnation(1, 1),
        round=1,
        step=step,
        committed_in=committed_in,
        world_size=ranks,
        address=f"http://{name}:1",
        shrink_only=False,
        commit_failures=failures,
        data=encode_member_data(f"store-{name}"),
        ranks=tuple([Rank(f"handle-{name}-{rank}", f"metadata-{name}-{rank}") for rank in range(ranks)]),
    )


def quorum(*members: Participant, number: int = 7) -> Quorum:
    return Quorum(QuorumId(1, number), "default", members)


def result_for(of: Quorum, name: str, rank: int = 0, init_sync: bool = True) -> QuorumResult:
    return compute_quorum_result(of, name, rank, init_sync)


def test_no_replica_heals_if_all_are_up_to_date() -> None:
    result = result_for(quorum(member("a", 5), member("b", 5, failures=3)), "b", rank=1)
    assert result == QuorumResult(
        quorum_id=QuorumId(1, 7).packed,
        replica_rank=1,
        replica_world_size=2,
        store_address="store-b",
        max_step=5,
        max_replica_rank=1,
        max_world_size=2,
        commit_failures=3,
        replica_ids=["a", "b"],
        reconfigure_handles=["handle-a-1", "handle-b-1"],
    )


def test_lagging_replicas_are_distributed_across_the_up_to_date_replicas_for_healing() -> None:
    both = quorum(member("a", 5), member("b", 1), member("c", 5), member("d", 0))
    b, d, a, c = (result_for(both, name) for name in "bdac")
    assert (b.heal, b.recover_src_replica_rank, b.recover_src_manager_address) == (True, 0, "http://a:1")
    assert (d.heal, d.recover_src_replica_rank) == (True, 2)
    assert (a.recover_dst_replica_ranks, c.recover_dst_replica_ranks) == ([1], [3])
    assert (a.heal, a.max_replica_rank, c.max_replica_rank, b.max_replica_rank) == (False, 0, 1, None)
    assert {result.max_world_size for result in (a, b, c, d)} == {2}
    assert {result.max_step for result in (a, b, c, d)} == {5}
    # Different ranks of a lagging replica heal from different sources
    assert result_for(both, "b", rank=1).recover_src_replica_rank == 2


def test_at_step_0_one_replica_is_the_source_and_the_others_heal_but_still_count_as_participants() -> None:
    both = quorum(member("a", 0), member("b", 0))
    a, b = result_for(both, "a"), result_for(both, "b")
    assert (a.heal, b.heal) == (False, True)
    assert a.recover_dst_replica_ranks == [1]
    assert (a.max_replica_rank, b.max_replica_rank, a.max_world_size) == (0, 1, 2)
    # The source differs for each rank of a replica
    assert result_for(both, "a", rank=1).recover_src_replica_rank == 1


def test_with_init_sync_off_replicas_skip_healing_at_step_0_but_a_lagging_replica_still_heals() -> None:
    assert not result_for(quorum(member("a", 0), member("b", 0)), "b", init_sync=False).heal
    assert result_for(quorum(member("a", 1), member("b", 0)), "b", init_sync=False).heal


def test_at_equal_steps_the_replica_that_committed_in_the_later_quorum_is_the_heal_source() -> None:
    both = quorum(member("a", 5, committed_in=8), member("b", 5, committed_in=9))
    assert result_for(both, "a").recover_src_replica_rank == 1
    assert result_for(both, "b").recover_dst_replica_ranks == [0]


def test_a_quorum_whose_replicas_have_different_numbers_of_ranks_raises_a_protocol_error() -> None:
    with pytest.raises(ProtocolError, match=r"replica b has 1 ranks.*rank 1"):
        result_for(quorum(member("a", 1), member("b", 1, ranks=1)), "a", rank=1)


def test_malformed_data_of_a_quorum_member_is_decoded_as_empty_instead_of_raising() -> None:
    for data in (b"", b"\xff", b"[1]", b'{"store_address": 3, "data": []}', b"[" * 5000):
        (shown,) = to_torchft_quorum(quorum(member("a", 1)._replace(data=data))).participants
        assert (shown.store_address, shown.data) == ("", None)


def test_encoding_unserializable_or_oversized_quorum_request_data_raises_a_usage_error() -> None:
    with pytest.raises(UsageError, match="data cannot be sent"):
        encode_member_data("", {"key": object()})
    with pytest.raises(UsageError, match=f"limit is {DATA_BYTES_MAX}"):
        encode_member_data("", {"key": "x" * DATA_BYTES_MAX})


def test_parse_bind_accepts_only_an_ip_address_and_a_port() -> None:
    assert parse_bind("[::]:0") == ("::", 0)
    assert parse_bind("0.0.0.0:29510") == ("0.0.0.0", 29510)
    for wrong in ("[::]", "29510", "localhost:1", "[::1:1", "1.2.3.4:70000", "1.2.3.4:-1", ""):
        with pytest.raises(UsageError, match="bind is "):
            parse_bind(wrong)


def test_the_round_number_is_kept_for_retries_and_advances_after_a_completed_quorum_or_vote() -> None:
    """A round is one quorum request and the vote that follows it. Both calls carry the round's number."""
    rounds = RoundCounter()
    assert rounds.for_quorum() == 1
    assert rounds.for_quorum() == 1  # a retried quorum request keeps its round number
    rounds.mark_quorum_formed()
    assert rounds.for_vote() == 1
    rounds.mark_vote_done()
    assert rounds.for_quorum() == 2
    rounds.mark_quorum_formed()
    assert rounds.for_quorum() == 3  # a new quorum request starts a new round, even if the vote was skipped
    rounds.mark_quorum_formed()
    assert [rounds.for_vote(), rounds.for_vote()] == [3, 3]
    rounds.mark_vote_done()
    assert rounds.for_vote() == 4  # a second vote without a quorum request starts a new round
    rounds.mark_vote_done()
    assert rounds.for_quorum() == 5


def test_a_vote_before_any_quorum_request_gets_round_number_1() -> None:
    rounds = RoundCounter()
    assert rounds.for_vote() == 1


class SimulatedRank:
    """Simulates the calls of one rank, in torchft's order."""

    def __init__(self) -> None:
        self.progress = StateOrigin()

    def step(self, number: int, step: int, *, source: Participant | None = None, ok: bool = True) -> int:
        """Run one step in quorum ``number``. Return the ``committed_in`` that the rank reported."""
        claimed = self.progress.move_to(step)
        members = (member("me", step),) + ((source,) if source else ())
        result = QuorumResult(recover_src_replica_rank=1 if source else None)
        self.progress.enter(quorum(*members, number=number), result)
        self.progress.record_vote(source.step if source else step, ok, ok)
        return claimed


def test_a_rank_reports_the_id_of_the_quorum_that_committed_its_last_successful_step() -> None:
    rank = SimulatedRank()
    assert rank.step(1, 0) == 0
    assert rank.step(2, 1, ok=False) == QuorumId(1, 1).packed
    assert rank.step(3, 1) == QuorumId(1, 1).packed
    assert rank.step(3, 2) == QuorumId(1, 3).packed


def test_a_healed_rank_reports_the_commit_quorum_id_of_its_source_until_it_commits_a_step() -> None:
    rank = SimulatedRank()
    rank.step(1, 0)
    rank.step(5, 1, source=member("other", 8, committed_in=77), ok=False)
    assert rank.progress.move_to(8) == 77  # the heal succeeded, although the step did not commit
    rank.step(6, 8, source=member("other", 9, committed_in=88))
    assert rank.progress.move_to(10) == QuorumId(1, 6).packed


def test_a_rank_keeps_reporting_its_own_commit_quorum_id_if_healing_fails() -> None:
    rank = SimulatedRank()
    rank.step(1, 0)
    rank.step(5, 1, source=member("other", 8, committed_in=77), ok=False)
    assert rank.progress.move_to(1) == QuorumId(1, 1).packed


def test_the_commit_quorum_id_resets_to_0_if_the_step_jumps_because_a_checkpoint_was_loaded() -> None:
    rank = SimulatedRank()
    rank.step(1, 0)
    assert rank.progress.move_to(40) == 0
    assert rank.progress.step == 40
