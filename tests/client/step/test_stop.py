"""Graceful stops: when ``should_stop()`` becomes true after ``request_stop()``, and which replica saves.

A replica sends its stop request with its next quorum request, and the resulting quorum announces the stop to
all members. A stop's scope is either one replica (``group``) or all replicas (``job``). A stopping replica
saves the final checkpoint if its ``participating_rank()`` is 0.
"""

from __future__ import annotations

from typing import Literal

import numpy as np
import pytest

from procguard.client.step.stop import STOP_POLL_S
from procguard.errors import QuorumAbandoned, UsageError
from procguard.wire.messages import STOP_DEADLINE_S, Participant, Quorum, StopScope
from tests.client.fakes import Clock, FakeMembership, incarnation_id, notice

# No_thread_is_left is an autouse fixture
from tests.client.step.test_replica import Harness, no_thread_is_left, peer, quorum_with, synced_peers  # noqa: F401
from tests.client.step.test_standing import regroup, standing, take_step


def step_in_new_quorum(harness: Harness, *peers: Participant, own: StopScope | None = None) -> Participant:
    """Take a step in a new quorum with these peers, and return the request that was sent.

    ``own`` overrides the stop scope that the quorum reports for this replica.
    """
    size = harness.membership.group_world_size

    def answer(asked: Participant) -> Quorum:
        formed = standing(1, *peers, formation=len(harness.membership.asked))(
            asked if own is None else asked._replace(stops=own)
        )
        whole = [p._replace(world_size=size, ranks=p.ranks * size) for p in formed.participants]
        return formed._replace(participants=tuple(whole))

    if harness.membership.asked:  # the lighthouse invalidates the previous quorum
        harness.observer.on_quorum_invalidated(regroup(at_step=0, formation=len(harness.membership.asked)))
    harness.start(answer)
    take_step(harness)
    return harness.membership.asked[-1]


def standing_harness(ranks: int = 1) -> Harness:
    """Return a replica that has committed six steps, the last in a standing quorum with ``b``."""
    harness = Harness(5, FakeMembership(group_world_size=ranks))
    step_in_new_quorum(harness, *synced_peers("b"))
    return harness


def test_should_stop_is_false_without_a_stop_request() -> None:
    harness = standing_harness()
    assert not harness.replica.should_stop()


def test_should_stop_stays_false_after_request_stop_until_a_quorum_announces_the_stop() -> None:
    harness = standing_harness()
    harness.replica.request_stop(reason="new disk")
    assert harness.membership.status["stop_scope"] is StopScope.GROUP
    harness.replica.start_quorum()
    take_step(harness)
    assert not harness.replica.should_stop(), "the others would wait for it in their next step"
    asked = step_in_new_quorum(harness, *synced_peers("b", step=7))
    assert (asked.stops, asked.stop_reason) == (StopScope.GROUP, "new disk")
    assert harness.replica.should_stop()


def test_a_single_rank_replica_stops_after_its_current_step_if_the_lighthouse_is_unreachable() -> None:
    harness = standing_harness()
    harness.membership.is_lighthouse_unreachable = True
    harness.replica.request_stop()
    harness.replica.start_quorum()
    assert not harness.replica.should_stop(), "in the middle of a step"
    take_step(harness)
    assert harness.replica.should_stop()
    assert len(harness.membership.asked) == 1


def test_a_replica_that_keeps_training_after_should_stop_reuses_its_quorum_without_a_new_request() -> None:
    harness = standing_harness()
    harness.replica.request_stop()
    step_in_new_quorum(harness, *synced_peers("b", step=6))
    assert harness.replica.should_stop()
    assert harness.membership.status["stop_scope"] is StopScope.NONE
    harness.replica.start_quorum()
    take_step(harness)
    assert len(harness.membership.asked) == 2, "it continues in its current quorum"
    assert harness.replica.should_stop()


def test_a_multi_rank_replica_does_not_stop_in_a_quorum_that_formed_before_its_stop_request() -> None:
    """``should_stop()`` becomes true only after the next quorum, which announces the stop."""
    harness = standing_harness(ranks=2)
    harness.replica.request_stop()
    assert step_in_new_quorum(harness, own=StopScope.NONE).stops is StopScope.GROUP
    assert not harness.replica.should_stop(), "the quorum formed before the request arrived"
    step_in_new_quorum(harness)
    assert harness.replica.should_stop()


def test_a_job_stop_is_sent_with_the_next_quorum_request_and_takes_effect_after_that_step() -> None:
    harness = standing_harness()
    harness.replica.request_stop("job")
    assert step_in_new_quorum(harness, *synced_peers("b", step=6)).stops is StopScope.JOB
    assert harness.replica.should_stop()


@pytest.mark.parametrize(("scope", "stops"), [(StopScope.JOB, True), (StopScope.GROUP, False)])
def test_a_peers_stop_request_stops_this_replica_only_with_job_scope(scope: StopScope, stops: bool) -> None:
    harness = standing_harness(ranks=2)
    (other,) = synced_peers("b", step=6)
    step_in_new_quorum(harness, other._replace(stops=scope))
    assert harness.replica.should_stop() is stops


def test_a_replica_stops_even_if_its_last_step_does_not_commit() -> None:
    harness = standing_harness()
    harness.replica.request_stop("job")
    harness.observer.on_quorum_invalidated(regroup(at_step=0))
    harness.start(standing(1, *synced_peers("b", step=6), formation=2))
    harness.replica.report_error(RuntimeError("injected"))
    assert not harness.replica.should_commit()
    assert harness.replica.should_stop()


def test_a_job_stop_announced_in_an_abandoned_step_takes_effect_after_the_next_step() -> None:
    """The replica abandons the step by calling ``start_quorum()`` again without ``should_commit()``."""
    harness = standing_harness()
    (other,) = synced_peers("b", step=6)
    harness.observer.on_quorum_invalidated(regroup(at_step=0))
    harness.start(standing(1, other._replace(stops=StopScope.JOB), formation=2))
    harness.start(standing(2))  # the next quorum no longer contains the peer that requested the stop
    assert harness.replica.should_commit()
    assert harness.replica.should_stop()


def stopped_while_waiting(harness: Harness, scope: Literal["group", "job"] = "group", **flags: bool) -> None:
    """Request a stop while the replica is waiting for a quorum, so that it abandons the wait."""
    harness.replica.request_stop(scope)
    harness.start(QuorumAbandoned("too few replicas", **flags))
    gradient = np.ones(2)
    assert harness.replica.allreduce(gradient).wait()
    assert not harness.replica.should_commit()
    assert harness.replica.should_stop()


def test_an_operators_stop_command_during_the_wait_for_a_quorum_fails_the_step_and_stops() -> None:
    harness = standing_harness()
    harness.observer.on_quorum_invalidated(regroup(at_step=0))
    harness.start(QuorumAbandoned("too few replicas", StopScope.GROUP))
    assert not harness.replica.should_commit()
    assert harness.replica.should_stop()


def trained_with(first: Participant) -> Harness:
    """Return a replica that has trained in a quorum whose first member is the peer ``first``."""
    harness = Harness(5, max_retries=0)
    harness.membership.can_reuse_quorum = True
    harness.start(quorum_with(1, first))
    take_step(harness)
    return harness


def test_the_first_live_replica_saves_the_checkpoint_if_all_stop_while_waiting_for_a_quorum() -> None:
    """Replicas are ordered as in the last quorum, so the second member saves only if the first has failed."""
    harness = trained_with(peer("A", 2, 5, 1))
    stopped_while_waiting(harness, all_wait=True)
    assert harness.replica.participating_rank() == 1
    assert harness.replica.members()[0].incarnation == incarnation_id(2), (
        "its failure notification would name this incarnation"
    )
    assert harness.replica.state_dict()["step"] == 6
    harness = trained_with(peer("A", 2, 5, 1))
    harness.hear(notice("A", 2))
    stopped_while_waiting(harness, all_wait=True)
    assert harness.replica.participating_rank() == 0


def test_a_replica_that_stops_without_a_quorum_saves_if_it_cannot_tell_that_its_peer_is_alive() -> None:
    """Normally the peer, as the first member of the last quorum, would save the checkpoint."""
    harness = trained_with(peer("A", 2, 5, 1))
    stopped_while_waiting(harness, all_wait=False)
    assert harness.replica.participating_rank() == 0
    harness = trained_with(peer("A", 2, 5, 1))
    harness.membership.can_reuse_quorum = False  # also disables failure notifications about peers
    stopped_while_waiting(harness, all_wait=True)
    assert harness.replica.participating_rank() == 0


def test_a_replica_that_stops_without_a_quorum_saves_if_its_peer_was_behind_in_the_last_quorum() -> None:
    """The peer is that quorum's first member and would normally save, but its state may be outdated."""
    harness = trained_with(peer("A", 2, 3, 1))
    stopped_while_waiting(harness, all_wait=True)
    assert harness.replica.participating_rank() == 0


def test_a_replica_saves_the_checkpoint_itself_if_no_quorum_has_announced_its_job_stop() -> None:
    """The first member of the last quorum would normally save, but it is unaware of the stop."""
    harness = trained_with(peer("A", 2, 5, 1))
    stopped_while_waiting(harness, "job", all_wait=True)
    assert harness.replica.participating_rank() == 0


def test_a_replica_that_stops_before_its_first_quorum_is_not_chosen_to_save_the_checkpoint() -> None:
    harness = Harness()
    stopped_while_waiting(harness)
    assert not harness.replica.is_participating()


def waiting_in_collective(step_duration_s=0.0):
    """Return a replica that has received a stop request while it waits for a collective."""
    harness = Harness(5, max_retries=0)
    clock = harness.replica._clock = Clock()
    for answers in ([standing(1, *synced_peers("b"))], []):
        harness.start(*answers)
        clock.advance(step_duration_s)
        take_step(harness)
    harness.replica.start_quorum()
    harness.replica.allreduce(np.ones(2))
    harness.replica.request_stop()
    harness.replica._quorum_thread.submit(lambda: None).result(60)
    return harness


def advance_stop_timer(harness, seconds):
    for _ in range(round(seconds / STOP_POLL_S)):
        harness.membership.later.pop()[1]()


@pytest.mark.parametrize("step_duration_s", [0.0, 30.0])
def test_a_stopping_replica_abandons_a_blocked_collective_after_a_timeout_and_fails_the_step(step_duration_s):
    """The timeout is the duration of a step plus ``STOP_DEADLINE_S``."""
    harness = waiting_in_collective(step_duration_s)
    advance_stop_timer(harness, step_duration_s + STOP_DEADLINE_S)
    assert harness.replica.errored() is None
    advance_stop_timer(harness, STOP_POLL_S)
    assert isinstance(harness.replica.errored(), QuorumAbandoned)
    assert not harness.replica.should_commit(), "the step fails without raising, despite max_retries=0"
    stopped_while_waiting(harness)
    assert harness.replica.current_step() == 7
    advance_stop_timer(harness, STOP_POLL_S)
    assert harness.membership.later == []


def test_a_stopping_replica_times_out_a_blocked_collective_even_in_its_very_first_step():
    harness = Harness()
    harness.start(standing(0, *synced_peers("b")))
    harness.replica.allreduce(np.ones(2))
    harness.replica.request_stop()
    harness.replica._quorum_thread.submit(lambda: None).result(60)
    advance_stop_timer(harness, STOP_DEADLINE_S + STOP_POLL_S)
    assert isinstance(harness.replica.errored(), QuorumAbandoned)


def test_a_stopping_replica_does_not_time_out_a_slow_step_once_one_collective_has_completed():
    """A completed collective shows that all peers are in this step, so the step is allowed to commit."""
    harness = waiting_in_collective()
    harness.pg.complete()
    harness.replica.allreduce(np.ones(2))
    advance_stop_timer(harness, 10 * STOP_DEADLINE_S)
    harness.pg.complete()
    assert harness.replica.should_commit()


def test_request_stop_rejects_an_unknown_scope() -> None:
    with pytest.raises(UsageError, match=r"'all'.*'group' or 'job'"):
        standing_harness().replica.request_stop("all")  # type: ignore[arg-type]
