"""When a replica reuses its quorum for the next step, and when it requests a new one from the lighthouse.

A standing quorum is one that its members may reuse across steps until its lease expires. A regroup is the
lighthouse's instruction to request a new quorum at a given step. An urgent regroup (``is_over=True``) means
that a peer has already requested a new quorum and will not run that step's collectives in the old one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest

from procguard.client.step.fence import DEPARTURE_GRACE_S
from procguard.client.step.state_check import StateCheck
from procguard.errors import ProcGuardError
from procguard.wire.messages import BROKEN_QUORUM_MULTIPLIER, Participant, Quorum, QuorumId, Regroup
from tests.client.fakes import EPOCH, LEFT, STOPPED, incarnation_id, notice, quorum
from tests.client.step import test_replica
from tests.client.step.test_replica import Harness, packed, synced_peers


@pytest.fixture(autouse=True)
def no_thread_is_left() -> Iterator[None]:
    yield
    while test_replica.workers:
        test_replica.workers.pop().close(0.0)


def standing(
    number: int, *peers: Participant, formation: int = 1, own: int = 1
) -> Callable[[Participant], Quorum]:
    """Return a function that builds a standing quorum of the requester and these peers."""
    return lambda request: quorum(number, request._replace(incarnation=incarnation_id(own)), *peers)._replace(
        formation=formation
    )


def take_step(harness: Harness) -> None:
    """Complete one collective and commit the step."""
    harness.replica.allreduce(np.ones(2))
    harness.pg.complete()
    assert harness.replica.should_commit()


@pytest.fixture
def harness() -> Harness:
    """Return a replica that has committed six steps, the last in a standing quorum with ``b``."""
    harness = Harness(5)
    harness.start(standing(1, *synced_peers("b")))
    take_step(harness)
    return harness


def request_count(harness: Harness) -> int:
    return len(harness.membership.asked)


def regroup(at_step: int, *, is_over: bool = False, formation: int = 1) -> Regroup:
    return Regroup(QuorumId(EPOCH, 1), formation, at_step, is_over)


def test_a_standing_quorum_is_reused_across_steps_without_further_quorum_requests(harness: Harness) -> None:
    for _ in range(3):
        harness.replica.start_quorum()
        assert harness.replica.num_participants() == 2
        take_step(harness)
    assert request_count(harness) == 1
    assert harness.pg.configured == [(("host:1", "handle of b"), 0, packed(1))]
    assert harness.replica.current_step() == 9


def test_a_standing_quorum_is_also_reused_with_use_async_quorum_false() -> None:
    harness = Harness(5, use_async_quorum=False)
    harness.start(standing(1, *synced_peers("b")))
    take_step(harness)
    harness.replica.start_quorum()
    take_step(harness)
    assert request_count(harness) == 1


@pytest.mark.parametrize("options", [{"shrink_only": True}, {"allow_heal": False}])
def test_changing_the_arguments_of_start_quorum_triggers_a_new_quorum_request(
    harness: Harness, options: dict[str, Any]
) -> None:
    harness.start(standing(1, *synced_peers("b", step=6), formation=2), **options)
    assert request_count(harness) == 2


def test_an_expired_lease_triggers_a_new_quorum_request(harness: Harness) -> None:
    harness.membership.has_valid_lease = False
    harness.start(standing(1, *synced_peers("b", step=6)))
    assert request_count(harness) == 2


def test_a_step_without_a_collective_is_followed_by_a_new_quorum_request(harness: Harness) -> None:
    harness.replica.start_quorum()
    assert harness.replica.should_commit()
    harness.start(standing(1, *synced_peers("b", step=7)))
    assert request_count(harness) == 2


def test_the_only_member_of_a_quorum_reuses_it_even_after_steps_without_collectives() -> None:
    harness = Harness(5)
    harness.start(standing(1))
    for _ in range(3):
        assert harness.replica.should_commit()
        harness.replica.start_quorum()
    assert request_count(harness) == 1


def test_a_failed_step_is_followed_by_a_new_quorum_request_that_reports_the_failure(harness: Harness) -> None:
    harness.replica.start_quorum()
    harness.replica.report_error(ValueError("bad batch"))
    assert not harness.replica.should_commit()
    harness.start(standing(2, *synced_peers("b", step=6)))
    assert harness.membership.asked[-1].commit_failures == 1


def test_load_state_dict_triggers_a_new_quorum_request_with_the_loaded_step(harness: Harness) -> None:
    harness.replica.load_state_dict({"step": 4, "batches_committed": 8})
    harness.start(standing(2, *synced_peers("b", step=6)))
    assert harness.membership.asked[-1].step == 4


def test_a_new_quorum_is_requested_at_the_step_when_a_periodic_state_checksum_is_due() -> None:
    """Replicas compare checksums of their training state by sending them with their quorum requests."""
    harness = Harness(5, state_check=StateCheck(7))
    harness.start(standing(1, *synced_peers("b")))
    take_step(harness)
    harness.replica.start_quorum()
    take_step(harness)
    assert request_count(harness) == 1
    harness.start(standing(1, *synced_peers("b", step=7), formation=2))
    assert request_count(harness) == 2


def test_the_quorum_is_reused_despite_a_due_state_checksum_if_the_lighthouse_is_unreachable() -> None:
    """A periodic comparison of the replicas' state checksums normally triggers a new quorum request."""
    harness = Harness(5, state_check=StateCheck(6))
    harness.start(standing(1, *synced_peers("b")))
    take_step(harness)
    harness.membership.is_lighthouse_unreachable = True
    harness.replica.start_quorum()
    take_step(harness)
    assert request_count(harness) == 1


def test_every_step_requests_a_quorum_if_the_lighthouse_does_not_grant_a_standing_one() -> None:
    harness = Harness(5)
    for step in (5, 6):
        harness.start(standing(1, *synced_peers("b", step=step), formation=0))
        take_step(harness)
    assert request_count(harness) == 2


# --- invalidation ---------------------------------------------------------------------------------------


def test_a_regroup_triggers_a_new_quorum_request_at_the_specified_step_and_not_earlier(
    harness: Harness,
) -> None:
    harness.observer.on_quorum_invalidated(regroup(at_step=7))
    harness.replica.start_quorum()
    take_step(harness)
    assert request_count(harness) == 1
    harness.start(standing(1, *synced_peers("b", step=7), formation=2))
    assert request_count(harness) == 2


def test_a_repeated_regroup_is_ignored_once_the_replica_has_received_a_new_quorum(harness: Harness) -> None:
    harness.observer.on_quorum_invalidated(regroup(at_step=6, is_over=True))
    harness.start(standing(1, *synced_peers("b", step=6), formation=2))
    take_step(harness)
    harness.observer.on_quorum_invalidated(regroup(at_step=6, is_over=True))
    harness.replica.start_quorum()
    take_step(harness)
    assert request_count(harness) == 2


def test_an_urgent_regroup_before_the_first_collective_replaces_the_quorum_and_the_step_commits(
    harness: Harness,
) -> None:
    harness.replica.start_quorum()
    harness.membership.answer(standing(1, *synced_peers("b", step=6), formation=2))
    harness.observer.on_quorum_invalidated(regroup(at_step=6, is_over=True))
    take_step(harness)
    assert request_count(harness) == 2
    assert harness.pg.aborted == []


def test_an_urgent_regroup_aborts_a_running_collective_after_a_grace_period(harness: Harness) -> None:
    harness.replica.start_quorum()
    harness.replica.allreduce(np.ones(2))
    harness.observer.on_quorum_invalidated(regroup(at_step=6, is_over=True))
    ((delay_s, end),) = harness.membership.later
    assert delay_s == DEPARTURE_GRACE_S
    end()
    assert harness.pg.aborted == [packed(1)]
    assert not harness.replica.should_commit()


def test_a_step_commits_if_its_collective_completes_within_the_grace_period_of_an_urgent_regroup(
    harness: Harness,
) -> None:
    harness.replica.start_quorum()
    harness.replica.allreduce(np.ones(2))
    harness.observer.on_quorum_invalidated(regroup(at_step=6, is_over=True))
    harness.pg.complete()
    assert harness.replica.should_commit()
    ((_, end),) = harness.membership.later
    end()
    assert harness.pg.aborted == []


def test_a_non_urgent_regroup_during_a_collective_takes_effect_at_the_next_step(harness: Harness) -> None:
    harness.replica.start_quorum()
    harness.replica.allreduce(np.ones(2))
    harness.observer.on_quorum_invalidated(regroup(at_step=6))
    assert harness.membership.later == []
    harness.pg.complete()
    assert harness.replica.should_commit()
    harness.start(standing(1, *synced_peers("b", step=7)))
    assert request_count(harness) == 2


# --- failures -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("cause", [{}, {"cause": LEFT, "step": 6}])
def test_a_peer_exit_before_the_steps_first_collective_replaces_the_quorum_and_the_step_commits(
    harness: Harness, cause: dict[str, Any]
) -> None:
    harness.replica.start_quorum()
    harness.membership.answer(standing(2))
    harness.hear(notice("b", 2, **cause))
    assert harness.replica.num_participants() == 1
    take_step(harness)
    assert harness.pg.aborted == []


def test_a_peer_exit_during_a_collective_fails_the_step(harness: Harness) -> None:
    harness.replica.start_quorum()
    harness.replica.allreduce(np.ones(2))
    harness.hear(notice("b", 2))
    assert not harness.replica.should_commit()


def test_a_peer_failure_between_steps_triggers_a_quorum_request_that_forces_a_new_quorum_id(
    harness: Harness,
) -> None:
    harness.hear(notice("b", 2))
    harness.start(standing(2))
    failures = harness.membership.asked[-1].commit_failures
    assert failures == BROKEN_QUORUM_MULTIPLIER, "the aborted process group needs a new quorum ID"


def test_a_graceful_peer_exit_triggers_a_new_quorum_request_at_the_next_step(harness: Harness) -> None:
    """The peer leaves after it has finished the current step, so that step still commits."""
    harness.replica.start_quorum()
    harness.replica.allreduce(np.ones(2))
    harness.hear(notice("b", 2, LEFT, step=7))
    harness.pg.complete()
    assert harness.replica.should_commit()
    harness.start(standing(2))
    assert request_count(harness) == 2


def test_a_replica_evicted_mid_step_fails_the_step_without_requesting_a_new_quorum(harness: Harness) -> None:
    harness.replica.start_quorum()
    harness.observer.on_evicted(EPOCH, incarnation_id(1), STOPPED)
    harness.replica.allreduce(np.ones(2))
    assert not harness.replica.should_commit()
    assert harness.pg.aborted == [packed(1)]
    assert request_count(harness) == 1


def test_a_replica_evicted_mid_step_requests_no_quorum_even_after_a_regroup_or_peer_failure(
    harness: Harness,
) -> None:
    harness.replica.start_quorum()
    harness.observer.on_evicted(EPOCH, incarnation_id(1), STOPPED)
    harness.observer.on_quorum_invalidated(regroup(at_step=6, is_over=True, formation=2))
    harness.hear(notice("b", 2))
    assert request_count(harness) == 1


def test_a_replica_left_out_of_a_newer_quorum_mid_step_fails_the_step_without_requesting_one(
    harness: Harness,
) -> None:
    harness.replica.start_quorum()
    harness.observer.excluded(QuorumId(EPOCH, 2))
    harness.replica.allreduce(np.ones(2))
    assert not harness.replica.should_commit()
    assert request_count(harness) == 1


def test_an_eviction_between_steps_triggers_a_new_quorum_request_at_the_next_step(harness: Harness) -> None:
    harness.observer.on_evicted(EPOCH, incarnation_id(1), LEFT)
    harness.start(standing(2, own=3))
    assert request_count(harness) == 2


def test_wait_quorum_raises_the_error_of_a_quorum_request_triggered_by_an_urgent_regroup(
    harness: Harness,
) -> None:
    harness.replica.start_quorum()
    harness.membership.answer(ProcGuardError("no more"))
    harness.observer.on_quorum_invalidated(regroup(at_step=6, is_over=True))
    with pytest.raises(ProcGuardError, match="no more"):
        harness.replica.wait_quorum()


def test_a_quorum_request_opts_out_of_quorum_reuse_only_if_the_last_step_had_no_collective(
    harness: Harness,
) -> None:
    harness.replica.start_quorum()
    assert harness.replica.should_commit()
    harness.membership.can_reuse_quorum = True
    harness.start(standing(1, *synced_peers("b", step=7), formation=2))
    take_step(harness)
    harness.membership.has_valid_lease = False
    harness.start(standing(1, *synced_peers("b", step=8), formation=3))
    assert [participant.can_stand for participant in harness.membership.asked[-2:]] == [False, True]
