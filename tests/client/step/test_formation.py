"""``Formation`` starts a step: it requests a quorum, configures the process group, and transfers state.

The lighthouse, process group, and checkpoint transport are fakes. To heal is to load the state of an
up-to-date replica, which is called the source. A ``Round`` records the quorum and the outcome of one step.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

from procguard.client.healing.device import QueuedWork
from procguard.client.step.abort import FencedAbort
from procguard.client.step.formation import Formation
from procguard.client.step.machine import QuorumTerms, Round, StepMachine, StepOptions
from procguard.client.step.process_group import as_process_group
from procguard.client.step.recorder import StepRecorder
from procguard.client.step.train_state import DEFAULT_PART, Phases, Progress, TrainState
from procguard.errors import (
    CheckpointError,
    CollectiveError,
    CollectiveTimeout,
    ProcGuardError,
    QuorumTimeout,
    UnsupportedState,
    UsageError,
)
from procguard.wire.messages import BROKEN_QUORUM_MULTIPLIER, Failure, Participant, Phase, Quorum, Rank
from tests.client.fakes import (
    EPOCH,
    STOPPED,
    FakeCheckpoints,
    FakeGroup,
    FakeMembership,
    incarnation_id,
    notice,
    participant,
    quorum,
)

MINUTE = timedelta(seconds=60)
OWN = {"step": 5, "batches_committed": 20, "committed_in": 9}
STATE = {"procguard": OWN, "user": {DEFAULT_PART: {"weights": 1}}}


class Harness:
    """The ``Formation`` of replica ``a``, which has committed five steps."""

    def __init__(
        self,
        quorum_retries: int = 0,
        init_sync: bool = True,
        timeout: timedelta = MINUTE,
        membership: FakeMembership | None = None,
    ) -> None:
        self.pg = FakeGroup()
        self.transport = FakeCheckpoints()
        self.membership = membership or FakeMembership()
        self.abort = FencedAbort("a", self.pg, self.transport, lambda: 0, self.membership.call_later)
        self.phases: list[Phase] = []
        self.state = TrainState()
        self.state.progress = Progress(step=5, committed_in=9, batches=20)
        self.state.register(DEFAULT_PART, lambda part: None, lambda: {"weights": 1})
        options = StepOptions(init_sync=init_sync, timeout=timeout, quorum_retries=quorum_retries)
        self.formation = Formation(
            StepMachine(options, "a", self.membership.group_rank, self.membership.group_world_size),
            self.membership,
            as_process_group(self.pg),
            self.transport,
            self.abort,
            Phases(lambda phase, count: self.phases.append(phase)),
            self.state,
            "10.0.0.1",
        )

    def run(self, *answers: Any, allow_heal: bool = True, shrink_only: bool = False) -> Round:
        self.membership.answer(*answers)
        round_ = Round(QuorumTerms(allow_heal, shrink_only), MINUTE, queued_cuda_work=QueuedWork())
        self.formation.run(round_)
        return round_

    def rounds(self) -> list[int]:
        return [asked.round for asked in self.membership.asked]


def quorum_with(number: int, *peers: Participant, own: int = 1) -> Callable[[Participant], Quorum]:
    """Return a function that builds a quorum of the requester and these peers."""
    return lambda request: quorum(number, request._replace(incarnation=incarnation_id(own)), *peers)


def peer(name: str = "b", number: int = 2, step: int = 5, committed_in: int = 9) -> Participant:
    return participant(name, number, step=step, committed_in=committed_in)


@pytest.fixture
def harness() -> Harness:
    return Harness()


def test_the_quorum_request_carries_the_replicas_step_failure_count_and_addresses(harness: Harness) -> None:
    harness.state.fail()
    harness.state.fail()
    harness.run(quorum_with(1), shrink_only=True)
    (asked,) = harness.membership.asked
    assert asked[:10] == ("a", incarnation_id(1), 1, 5, 9, 1, "10.0.0.1", True, 2, b"")
    assert asked.ranks[0] == (harness.pg.handle(), "checkpoint 1")
    assert harness.membership.timeouts_s == [60.0]


def test_the_process_group_is_configured_with_the_addresses_of_all_members_in_rank_order(
    harness: Harness,
) -> None:
    round_ = harness.run(quorum_with(1, peer("b"), peer("0")))
    assert round_.quorum is not None
    packed = round_.quorum.quorum_id.packed
    assert harness.pg.configured == [(("handle of 0", ":1", "handle of b"), 1, packed)]
    assert round_.plan is not None
    assert not round_.behind
    assert round_.error is None


def test_the_process_group_is_not_reconfigured_for_an_unchanged_quorum(harness: Harness) -> None:
    for _ in range(3):
        harness.run(quorum_with(1, peer()))
    assert len(harness.pg.configured) == 1
    assert harness.rounds() == [1, 2, 3]
    harness.run(quorum_with(2, peer()))
    assert len(harness.pg.configured) == 2


# --- quorums that are invalidated before use ----------------------------------------------------------


def test_a_quorum_with_a_failed_member_is_replaced_before_the_process_group_is_configured(
    harness: Harness,
) -> None:
    harness.abort.on_peers_failed(EPOCH, (notice("b", 2),))
    round_ = harness.run(quorum_with(1, peer("b")), quorum_with(2))
    assert [quorum_id for _, _, quorum_id in harness.pg.configured] == [quorum(2, peer()).quorum_id.packed]
    assert round_.error is None
    assert harness.rounds() == [1, 2]
    asked = harness.membership.asked
    assert [one.commit_failures for one in asked] == [0, BROKEN_QUORUM_MULTIPLIER], (
        "this forces a new quorum ID"
    )
    assert not any(one.gave_up_step for one in asked)


def test_a_new_quorum_is_requested_if_the_first_one_formed_before_this_replica_was_evicted(
    harness: Harness,
) -> None:
    harness.abort.on_evicted(EPOCH, incarnation_id(1), STOPPED)
    harness.run(quorum_with(1, peer()), quorum_with(2, peer(), own=7))
    assert len(harness.pg.configured) == 1


def test_a_peer_failure_while_the_process_group_is_being_configured_triggers_a_new_quorum_request(
    harness: Harness,
) -> None:
    def fail_peer_during_configure(quorum_id: int) -> None:
        harness.pg.at_configure = lambda quorum_id: None
        harness.abort.on_peers_failed(EPOCH, (notice("b", 2),))

    harness.pg.at_configure = fail_peer_during_configure
    round_ = harness.run(quorum_with(1, peer("b"), peer("c", 3)), quorum_with(2, peer("c", 3)))
    assert round_.error is None
    assert [rank for _, rank, _ in harness.pg.configured] == [0]
    assert len(harness.membership.asked) == 2


def test_a_second_peer_failure_in_an_aborted_quorum_does_not_prevent_healing_in_the_next_quorum(
    harness: Harness,
) -> None:
    """The second failure is reported while the next quorum is being requested.

    It must not abort the checkpoint transport that the heal is about to use.
    """

    def fail_peer_during_configure(quorum_id: int) -> None:
        harness.pg.at_configure = lambda quorum_id: None
        harness.abort.on_peers_failed(EPOCH, (notice("b", 2),))

    def fail_second_peer_and_form_quorum(request: Participant) -> Quorum:
        harness.abort.on_peers_failed(EPOCH, (notice("c", 3),))
        return quorum(2, request, peer("d", 4, step=8))

    harness.pg.at_configure = fail_peer_during_configure
    harness.transport.states["checkpoint of d"] = STATE
    round_ = harness.run(quorum_with(1, peer("b"), peer("c", 3)), fail_second_peer_and_form_quorum)
    assert round_.state == STATE


def test_a_connection_error_that_repeats_is_one_warning_under_the_launcher(harness, monkeypatch, caplog):
    monkeypatch.setattr("procguard.client.console._is_quiet", lambda variable: True)
    warnings = []
    for number in range(1, 5):
        packed = quorum(number, peer()).quorum_id.packed
        harness.pg.configure_errors.append(CollectiveError("the wrong device", packed))
        harness.run(quorum_with(number, peer(step=8)))
        warnings.append(caplog.text.count("the wrong device"))
    assert warnings == [0, 1, 1, 1]


def test_the_report_of_a_failed_heal_keeps_the_error_that_caused_it():
    recorder = StepRecorder(60.0, 0.0, accepts_probes=False)
    recorder.fail(Failure.PEER, CollectiveError("the wrong device", 1))
    recorder.fail(Failure.LOCAL, ProcGuardError("could not heal"))
    assert recorder.local_error == "could not heal (the wrong device)"


def test_a_connection_error_while_configuring_the_process_group_fails_the_step_and_aborts_it(
    harness: Harness,
) -> None:
    packed = quorum(1, peer()).quorum_id.packed
    harness.pg.configure_errors.append(CollectiveError("connection refused", packed))
    round_ = harness.run(quorum_with(1, peer(step=8)))
    assert isinstance(round_.error, CollectiveError)
    assert harness.pg.aborted == [packed]
    assert harness.transport.is_aborted
    assert round_.state is None, "nothing is fetched in a failed step"
    round_ = harness.run(quorum_with(2, peer()))
    assert round_.error is None


def test_an_error_reported_before_the_quorum_forms_aborts_the_process_group_once_it_has_formed(
    harness: Harness,
) -> None:
    """Otherwise the peers would wait in a collective that this replica never joins."""
    round_ = Round(QuorumTerms(), MINUTE)
    assert round_.fail(ValueError("in the forward pass"))
    harness.membership.answer(quorum_with(1, peer(step=8)))
    harness.formation.run(round_)
    assert harness.pg.aborted == [quorum(1, peer()).quorum_id.packed]
    assert round_.state is None


# --- no quorum ----------------------------------------------------------------------------------------


def test_a_timed_out_quorum_request_is_retried_up_to_the_retry_limit_and_then_raises(
    caplog: pytest.LogCaptureFixture,
) -> None:
    harness = Harness(quorum_retries=1)
    round_ = harness.run(QuorumTimeout("first"), quorum_with(1))
    assert round_.quorum is not None
    assert "first; retrying" in caplog.text
    with pytest.raises(QuorumTimeout, match="third"):
        harness.run(QuorumTimeout("second"), QuorumTimeout("third"))
    assert harness.rounds() == [1, 1, 2, 2], "a retry keeps its round number, so it can receive a late reply"


# --- healing ------------------------------------------------------------------------------------------


def test_a_lagging_replica_fetches_the_latest_state(harness: Harness) -> None:
    harness.transport.states["checkpoint of b"] = STATE
    round_ = harness.run(quorum_with(1, peer(step=8)))
    assert round_.state == STATE
    assert round_.behind, "it stays behind until the state is loaded"
    assert harness.phases == [Phase.HEAL, Phase.COMPUTE]


def test_an_up_to_date_replica_sends_its_state_only_to_lagging_peers(harness: Harness) -> None:
    round_ = harness.run(quorum_with(1, peer(step=3), peer("c", 3)))
    assert harness.transport.sent == [(STATE, [1], 5)]
    assert round_.state is None
    assert not round_.behind


def test_with_allow_heal_false_no_state_is_fetched_from_or_sent_to_peers(harness: Harness) -> None:
    round_ = harness.run(quorum_with(1, peer(step=8)), allow_heal=False)
    assert round_.state is None
    assert round_.behind
    harness.run(quorum_with(2, peer(step=3)), allow_heal=False)
    assert harness.transport.sent == []


def test_a_failed_state_fetch_is_logged_and_leaves_the_replica_behind_without_aborting_the_step(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    round_ = harness.run(quorum_with(1, peer(step=8)))
    assert round_.behind
    assert round_.error is None
    assert harness.pg.aborted == []
    assert "from b" in caplog.text and "the source does not answer" in caplog.text


def test_no_state_is_fetched_if_the_heal_source_fails_during_the_transfer(harness: Harness) -> None:
    harness.transport.states["checkpoint of b"] = STATE
    harness.transport.at_fetch = lambda: harness.abort.on_peers_failed(EPOCH, (notice("b", 2),))
    assert harness.run(quorum_with(1, peer(step=8))).state is None


def test_a_lagging_peer_that_fails_just_before_it_is_sent_the_state_causes_no_step_error(
    harness: Harness,
) -> None:
    harness.transport.at_send = lambda: harness.abort.on_peers_failed(EPOCH, (notice("b", 2),))
    round_ = harness.run(quorum_with(1, peer(step=3)))
    assert round_.error is None
    assert harness.transport.sent == []


@pytest.mark.parametrize("error", [UnsupportedState("at model.hook: a function"), KeyError("user error")])
def test_an_exception_in_the_users_state_dict_function_is_raised_and_aborts_the_quorum(
    harness: Harness, error: Exception
) -> None:
    def failing_state_dict() -> Any:
        raise error

    harness.state.register(DEFAULT_PART, lambda part: None, failing_state_dict)
    with pytest.raises(type(error)):
        harness.run(quorum_with(1, peer(step=3)))
    assert harness.pg.aborted == [quorum(1, peer()).quorum_id.packed], (
        "peers must not wait for its collectives"
    )
    assert harness.transport.is_aborted, "peers must not wait for its state"


def test_no_state_is_sent_but_the_step_continues_if_the_trainer_keeps_state_reads_disallowed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A lagging peer needs the state, but the wait for permission to read it times out."""
    harness = Harness(timeout=timedelta(milliseconds=2))
    harness.state.disallow_read()
    round_ = harness.run(quorum_with(1, peer(step=3)))
    assert round_.error is None
    assert harness.transport.sent == []
    assert harness.pg.aborted == []
    assert "did not allow the state to be read for 0.001 s" in caplog.text


def test_state_transfers_get_an_inactivity_timeout_of_half_the_collective_timeout(harness: Harness) -> None:
    """A stalled transfer then ends before the peers' collective times out."""
    harness.run(quorum_with(1, peer(step=8)))
    harness.run(quorum_with(2, peer(step=3)))
    assert harness.transport.inactivity_timeouts == [MINUTE / 2, MINUTE / 2]


def test_at_step_0_the_first_replica_sends_its_state_to_the_others_unless_init_sync_is_off(
    harness: Harness,
) -> None:
    harness.state.progress = Progress()
    harness.run(quorum_with(1, peer(step=0, committed_in=0)))
    assert [(ranks, step) for _, ranks, step in harness.transport.sent] == [([1], 0)]
    alone = Harness(init_sync=False)
    alone.state.progress = Progress()
    alone.run(quorum_with(1, peer(step=0, committed_in=0)))
    assert alone.transport.sent == []


def test_with_allow_heal_false_all_replicas_contribute_at_step_0_without_an_initial_sync(
    harness: Harness,
) -> None:
    harness.state.progress = Progress()
    round_ = harness.run(quorum_with(1, peer("0", step=0, committed_in=0)), allow_heal=False)
    assert round_.plan is not None
    assert round_.plan.contributors == (0, 1)
    assert not round_.behind


# --- Round --------------------------------------------------------------------------------------------


def test_a_round_records_only_the_first_of_several_errors() -> None:
    round_ = Round(QuorumTerms(), MINUTE)
    first = CheckpointError("first")
    assert round_.fail(first)
    assert not round_.fail(CheckpointError("second"))
    assert round_.conclude() is first


def test_a_round_ignores_errors_that_are_reported_after_its_step_has_ended() -> None:
    round_ = Round(QuorumTerms(), MINUTE)
    assert round_.conclude() is None
    assert not round_.fail(CheckpointError("late"))
    assert round_.error is None


# --- multi-rank replica groups ------------------------------------------------------------------------


def ranked(entry: Participant, size: int = 2) -> Participant:
    """Return the member with ``size`` ranks, whose handles and addresses end in the rank number."""
    ranks = [
        Rank(f"{entry.ranks[0].handle}/{n}", f"{entry.ranks[0].checkpoint_metadata}/{n}") for n in range(size)
    ]
    return entry._replace(world_size=size, ranks=tuple(ranks))


def quorum_of_groups(number: int, *peers: Participant, **own: Any) -> Callable[[Participant], Quorum]:
    """Return a function that builds a quorum of two-rank groups. ``own`` overrides the requester's fields."""

    def build_quorum(request: Participant) -> Quorum:
        ours = ranked(request._replace(incarnation=incarnation_id(1), **own))
        return quorum(number, ours, *map(ranked, peers))

    return build_quorum


@pytest.fixture
def rank_1_harness() -> Harness:
    return Harness(membership=FakeMembership(group_rank=1, group_world_size=2))


def test_a_ranks_process_group_consists_of_the_same_rank_of_every_replica_group(
    rank_1_harness: Harness,
) -> None:
    rank_1_harness.run(quorum_of_groups(1, peer("b")))
    (asked,) = rank_1_harness.membership.asked
    assert (asked.world_size, len(asked.ranks)) == (2, 1)
    handles, me, _ = rank_1_harness.pg.configured[0]
    assert handles == (f"{rank_1_harness.pg.handle()}/1", "handle of b/1")
    assert me == 0


def test_a_rank_heals_from_the_same_rank_of_another_replica_group(rank_1_harness: Harness) -> None:
    rank_1_harness.transport.states["checkpoint of b/1"] = STATE
    round_ = rank_1_harness.run(quorum_of_groups(1, peer(step=8)))
    assert round_.state == STATE


def test_an_up_to_date_rank_also_heals_if_its_replica_group_is_behind(rank_1_harness: Harness) -> None:
    rank_1_harness.transport.states["checkpoint of b/1"] = STATE
    round_ = rank_1_harness.run(quorum_of_groups(1, peer(step=5), step=4))
    assert round_.behind
    assert round_.state == STATE


def test_ranks_of_one_replica_at_different_steps_raise_if_no_peer_is_far_enough_to_heal_them(
    rank_1_harness: Harness,
) -> None:
    with pytest.raises(
        ProcGuardError, match="rank 1 of replica a is at step 5, another rank of it at step 4"
    ):
        rank_1_harness.run(quorum_of_groups(1, peer(step=4), step=4))


def test_a_quorum_of_replica_groups_with_different_numbers_of_ranks_raises_usage_error(
    rank_1_harness: Harness,
) -> None:
    def build_quorum(request: Participant) -> Quorum:
        return quorum(1, ranked(request._replace(incarnation=incarnation_id(1))), ranked(peer("b"), size=4))

    with pytest.raises(UsageError, match="replica b has 4 ranks, replica a has 2: give all replica groups"):
        rank_1_harness.run(build_quorum)


def test_a_multi_rank_replica_fails_the_step_if_its_new_quorum_contains_a_failed_peer(
    rank_1_harness: Harness,
) -> None:
    """Unlike a single-rank replica, it does not request another quorum within the step."""
    rank_1_harness.abort.on_peers_failed(EPOCH, (notice("b", 2),))
    round_ = rank_1_harness.run(quorum_of_groups(1, peer("b")))
    assert rank_1_harness.rounds() == [1]
    assert isinstance(round_.error, CollectiveError)
    assert round_.plan is not None
    assert not rank_1_harness.pg.configured


def test_a_connection_timeout_reports_the_ranks_of_the_error_whatever_its_text(
    harness: Harness,
) -> None:
    b, c = peer("b", 2), peer("c", 3)
    harness.pg.configure_errors.append(CollectiveTimeout(f"({b.ranks[0].handle})", 0, silent_ranks=(2,)))
    harness.run(quorum_with(1, b, c))
    recorder = harness.formation._recorder
    recorder.end(0, None, update_stats=False, has_healed=False)
    assert recorder.report.silent_peers == ("c",)
