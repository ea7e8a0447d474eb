"""Steps in a standing quorum: when it is reused, and what triggers a new quorum request."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest

from procguard.client.step.fence import DEPARTURE_GRACE_S
from procguard.client.step.state_check import StateCheck
from procguard.errors import ProcGuardError
from procguard.wire.messages import BROKEN_QUORUM, Participant, Quorum, QuorumId, Regroup
from tests.client.fakes import EPOCH, LEFT, STOPPED, life, notice, quorum
from tests.client.step import test_replica
from tests.client.step.test_replica import Stage, alike, packed


@pytest.fixture(autouse=True)
def no_thread_is_left() -> Iterator[None]:
    yield
    while test_replica.workers:
        test_replica.workers.pop().close(0.0)


def standing(
    number: int, *peers: Participant, formation: int = 1, own: int = 1
) -> Callable[[Participant], Quorum]:
    """Return a function that builds a standing quorum of the requester and these peers."""
    return lambda asks: quorum(number, asks._replace(incarnation=life(own)), *peers)._replace(
        formation=formation
    )


def take_step(stage: Stage) -> None:
    """Complete one collective and commit the step."""
    stage.replica.allreduce(np.ones(2))
    stage.pg.complete()
    assert stage.replica.should_commit()


@pytest.fixture
def stage() -> Stage:
    """Return a replica that has committed six steps, the last in a standing quorum with ``b``."""
    stage = Stage(5)
    stage.start(standing(1, *alike("b")))
    take_step(stage)
    return stage


def asked(stage: Stage) -> int:
    return len(stage.membership.asked)


def regroup(at_step: int, *, is_over: bool = False, formation: int = 1) -> Regroup:
    return Regroup(QuorumId(EPOCH, 1), formation, at_step, is_over)


def test_a_standing_quorum_is_reused_across_steps(stage: Stage) -> None:
    for _ in range(3):
        stage.replica.start_quorum()
        assert stage.replica.num_participants() == 2
        take_step(stage)
    assert asked(stage) == 1
    assert stage.pg.configured == [(("host:1", "handle of b"), 0, packed(1))]
    assert stage.replica.current_step() == 9


def test_a_standing_quorum_is_reused_with_sync_quorums() -> None:
    stage = Stage(5, use_async_quorum=False)
    stage.start(standing(1, *alike("b")))
    take_step(stage)
    stage.replica.start_quorum()
    take_step(stage)
    assert asked(stage) == 1


@pytest.mark.parametrize("wish", [{"shrink_only": True}, {"allow_heal": False}])
def test_changed_start_quorum_options_trigger_a_request(stage: Stage, wish: dict[str, Any]) -> None:
    stage.start(standing(1, *alike("b", step=6), formation=2), **wish)
    assert asked(stage) == 2


def test_an_expired_lease_triggers_a_request(stage: Stage) -> None:
    stage.membership.hears_lighthouse = False
    stage.start(standing(1, *alike("b", step=6)))
    assert asked(stage) == 2


def test_a_step_without_a_collective_triggers_a_request(stage: Stage) -> None:
    stage.replica.start_quorum()
    assert stage.replica.should_commit()
    stage.start(standing(1, *alike("b", step=7)))
    assert asked(stage) == 2


def test_a_single_replica_reuses_its_quorum_without_collectives() -> None:
    stage = Stage(5)
    stage.start(standing(1))
    for _ in range(3):
        assert stage.replica.should_commit()
        stage.replica.start_quorum()
    assert asked(stage) == 1


def test_a_failed_step_triggers_a_request(stage: Stage) -> None:
    stage.replica.start_quorum()
    stage.replica.report_error(ValueError("bad batch"))
    assert not stage.replica.should_commit()
    stage.start(standing(2, *alike("b", step=6)))
    assert stage.membership.asked[-1].commit_failures == 1


def test_loading_a_state_triggers_a_request(stage: Stage) -> None:
    stage.replica.load_state_dict({"step": 4, "batches_committed": 8})
    stage.start(standing(2, *alike("b", step=6)))
    assert stage.membership.asked[-1].step == 4


def test_a_due_state_check_triggers_a_request() -> None:
    stage = Stage(5, state_check=StateCheck(7))
    stage.start(standing(1, *alike("b")))
    take_step(stage)
    stage.replica.start_quorum()
    take_step(stage)
    assert asked(stage) == 1
    stage.start(standing(1, *alike("b", step=7), formation=2))
    assert asked(stage) == 2


def test_a_state_check_does_not_wait_for_an_unreachable_lighthouse() -> None:
    stage = Stage(5, state_check=StateCheck(6))
    stage.start(standing(1, *alike("b")))
    take_step(stage)
    stage.membership.lighthouse_is_away = True
    stage.replica.start_quorum()
    take_step(stage)
    assert asked(stage) == 1


def test_a_non_standing_quorum_is_requested_for_every_step() -> None:
    stage = Stage(5)
    for step in (5, 6):
        stage.start(standing(1, *alike("b", step=step), formation=0))
        take_step(stage)
    assert asked(stage) == 2


# --- invalidation ---------------------------------------------------------------------------------------


def test_a_regroup_triggers_a_request_at_the_step_that_it_names(stage: Stage) -> None:
    stage.observer.regroup(regroup(at_step=7))
    stage.replica.start_quorum()
    take_step(stage)
    assert asked(stage) == 1
    stage.start(standing(1, *alike("b", step=7), formation=2))
    assert asked(stage) == 2


def test_a_regroup_of_an_earlier_formation_is_ignored(stage: Stage) -> None:
    stage.observer.regroup(regroup(at_step=6, is_over=True))
    stage.start(standing(1, *alike("b", step=6), formation=2))
    take_step(stage)
    stage.observer.regroup(regroup(at_step=6, is_over=True))
    stage.replica.start_quorum()
    take_step(stage)
    assert asked(stage) == 2


def test_a_regroup_before_the_first_collective_requests_again_and_keeps_the_step(stage: Stage) -> None:
    stage.replica.start_quorum()
    stage.membership.answer(standing(1, *alike("b", step=6), formation=2))
    stage.observer.regroup(regroup(at_step=6, is_over=True))
    take_step(stage)
    assert asked(stage) == 2
    assert stage.pg.aborted == []


def test_a_regroup_during_a_collective_aborts_after_a_grace_period(stage: Stage) -> None:
    stage.replica.start_quorum()
    stage.replica.allreduce(np.ones(2))
    stage.observer.regroup(regroup(at_step=6, is_over=True))
    ((delay_s, end),) = stage.membership.later
    assert delay_s == DEPARTURE_GRACE_S
    end()
    assert stage.pg.aborted == [packed(1)]
    assert not stage.replica.should_commit()


def test_a_step_that_completes_within_the_regroup_grace_period_commits(stage: Stage) -> None:
    stage.replica.start_quorum()
    stage.replica.allreduce(np.ones(2))
    stage.observer.regroup(regroup(at_step=6, is_over=True))
    stage.pg.complete()
    assert stage.replica.should_commit()
    ((_, end),) = stage.membership.later
    end()
    assert stage.pg.aborted == []


def test_a_regroup_for_a_step_in_progress_takes_effect_at_the_next_step(stage: Stage) -> None:
    stage.replica.start_quorum()
    stage.replica.allreduce(np.ones(2))
    stage.observer.regroup(regroup(at_step=6))
    assert stage.membership.later == []
    stage.pg.complete()
    assert stage.replica.should_commit()
    stage.start(standing(1, *alike("b", step=7)))
    assert asked(stage) == 2


# --- failures -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("cause", [{}, {"cause": LEFT, "step": 6}])
def test_a_peer_exit_before_the_first_collective_loses_no_step(stage: Stage, cause: dict[str, Any]) -> None:
    stage.replica.start_quorum()
    stage.membership.answer(standing(2))
    stage.hear(notice("b", 2, **cause))
    assert stage.replica.num_participants() == 1
    take_step(stage)
    assert stage.pg.aborted == []


def test_a_peer_exit_during_a_collective_fails_the_step(stage: Stage) -> None:
    stage.replica.start_quorum()
    stage.replica.allreduce(np.ones(2))
    stage.hear(notice("b", 2))
    assert not stage.replica.should_commit()


def test_a_peer_exit_between_steps_requests_a_quorum_with_a_new_id(stage: Stage) -> None:
    stage.hear(notice("b", 2))
    stage.start(standing(2))
    failures = stage.membership.asked[-1].commit_failures
    assert failures == BROKEN_QUORUM, (
        "no step is lost, but the process group was aborted: another id is needed"
    )


def test_a_peer_that_leaves_after_the_current_step_triggers_a_request_for_the_next(stage: Stage) -> None:
    stage.replica.start_quorum()
    stage.replica.allreduce(np.ones(2))
    stage.hear(notice("b", 2, LEFT, step=7))
    stage.pg.complete()
    assert stage.replica.should_commit()
    stage.start(standing(2))
    assert asked(stage) == 2


def test_an_evicted_replica_does_not_rejoin_during_its_step(stage: Stage) -> None:
    stage.replica.start_quorum()
    stage.observer.incarnation_over(EPOCH, life(1), STOPPED)
    stage.replica.allreduce(np.ones(2))
    assert not stage.replica.should_commit()
    assert stage.pg.aborted == [packed(1)]
    assert asked(stage) == 1


def test_an_evicted_replica_does_not_rejoin_on_a_regroup_or_peer_failure(stage: Stage) -> None:
    stage.replica.start_quorum()
    stage.observer.incarnation_over(EPOCH, life(1), STOPPED)
    stage.observer.regroup(regroup(at_step=6, is_over=True, formation=2))
    stage.hear(notice("b", 2))
    assert asked(stage) == 1


def test_an_excluded_replica_does_not_request_a_quorum_during_its_step(stage: Stage) -> None:
    stage.replica.start_quorum()
    stage.observer.excluded(QuorumId(EPOCH, 2))
    stage.replica.allreduce(np.ones(2))
    assert not stage.replica.should_commit()
    assert asked(stage) == 1


def test_a_terminated_incarnation_triggers_a_request_at_the_next_step(stage: Stage) -> None:
    stage.observer.incarnation_over(EPOCH, life(1), LEFT)
    stage.start(standing(2, own=3))
    assert asked(stage) == 2


def test_an_error_in_the_repeated_request_is_raised_in_the_training_loop(stage: Stage) -> None:
    stage.replica.start_quorum()
    stage.membership.answer(ProcGuardError("no more"))
    stage.observer.regroup(regroup(at_step=6, is_over=True))
    with pytest.raises(ProcGuardError, match="no more"):
        stage.replica.wait_quorum()


def test_no_standing_quorum_is_requested_after_a_step_without_collectives(stage: Stage) -> None:
    stage.replica.start_quorum()
    assert stage.replica.should_commit()
    stage.membership.can_stand = True
    stage.start(standing(1, *alike("b", step=7), formation=2))
    take_step(stage)
    stage.membership.hears_lighthouse = False
    stage.start(standing(1, *alike("b", step=8), formation=3))
    assert [participant.can_stand for participant in stage.membership.asked[-2:]] == [False, True]
