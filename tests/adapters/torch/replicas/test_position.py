"""Tables for the loop state machine."""

from __future__ import annotations

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed")

from procguard.adapters.torch.replicas.loop.position import Counting, Effect, Position, Role

UNKNOWN, FROM_ZERO, FROM_JOB, MANAGED = Counting
PARTICIPANT, SPARE, REHEARSAL, UNMANAGED = Role
ABSTAIN, CONTRIBUTE, HEAL_AGAIN, DISTRUST_STATE, REWIND, ABANDON = Effect
STEP = 16


def restarted(counting, epoch=2):
    position = Position()
    position.assume(counting, epoch)
    return position


def empty_passes(position, epoch):
    return [position.skip_pass(epoch, STEP, None) for _ in range(9)].count(True)


@pytest.mark.parametrize(
    ("counting", "requested", "peer_finished_at", "expected"),
    [
        (FROM_ZERO, [None] * 3, None, [True, True, False]),
        (FROM_JOB, [None] * 3, None, [False] * 3),
        (FROM_JOB, [0, 1, 2], None, [True, True, False]),
        (FROM_JOB, [2], None, [False]),
        (FROM_JOB, [None] * 3, STEP, [True, True, False]),
        (FROM_JOB, [None], STEP - 1, [False]),
        (MANAGED, [0], STEP, [False]),
    ],
)
def test_which_passes_are_empty_after_a_restart_in_epoch_2(counting, requested, peer_finished_at, expected):
    position = restarted(counting)
    if peer_finished_at is not None:
        position.on_peer_finished(peer_finished_at)
    assert [position.skip_pass(2, STEP, each) for each in requested] == expected


@pytest.mark.parametrize(
    ("counting", "commits", "job_epoch", "role", "effects", "continues"),
    [
        (FROM_ZERO, 0, 0, PARTICIPANT, (), True),
        (FROM_ZERO, 0, 3, PARTICIPANT, (CONTRIBUTE, HEAL_AGAIN), False),
        (MANAGED, 0, 3, PARTICIPANT, (CONTRIBUTE, HEAL_AGAIN), False),
        (FROM_JOB, 1, 3, PARTICIPANT, (CONTRIBUTE, HEAL_AGAIN), False),
        (FROM_JOB, 0, 3, PARTICIPANT, (CONTRIBUTE,), True),
        (MANAGED, 0, 3, SPARE, (), False),
        (MANAGED, 0, 3, REHEARSAL, (ABSTAIN,), True),
        (UNKNOWN, 0, 3, UNMANAGED, (), True),
    ],
)
def test_what_a_fetch_does_in_a_pass_of_epoch_0(counting, commits, job_epoch, role, effects, continues):
    position = restarted(counting, 0)
    current = position.begin_pass(0, is_loop=True)
    for _ in range(commits):
        position.on_commit()
    assert position.on_batch(current, job_epoch, STEP, role) == effects
    assert position.may_continue(current, job_epoch) == continues


@pytest.mark.parametrize(
    ("job_epoch", "effects", "missed"), [(0, (CONTRIBUTE,), 0), (3, (CONTRIBUTE, DISTRUST_STATE), 2)]
)
def test_a_joining_replica_abstains_until_its_first_commit_and_then_catches_up(job_epoch, effects, missed):
    position = restarted(FROM_ZERO, 0)
    current = position.begin_pass(0, is_loop=True)
    position.on_batch(current, 0, STEP, REHEARSAL)
    assert position.after_batch(current) == ()
    position.on_batch(current, job_epoch, STEP, SPARE)
    position.on_commit()
    assert position.after_batch(current) == effects
    assert position.end_pass(current, job_epoch) == () and not position.is_in_epoch
    assert empty_passes(position, job_epoch) == missed


def test_leaving_a_pass_during_a_rehearsal_ends_the_abstention():
    position = restarted(FROM_ZERO, 0)
    current = position.begin_pass(0, is_loop=True)
    position.on_batch(current, 0, STEP, REHEARSAL)
    assert position.end_pass(current, None) == (CONTRIBUTE,)


@pytest.mark.parametrize(("counting", "effects"), [(FROM_JOB, (ABANDON,)), (MANAGED, ())])
def test_a_pass_that_the_finished_peers_never_ran_is_abandoned(counting, effects):
    position = restarted(counting)
    current = position.begin_pass(2, is_loop=True)
    position.on_peer_finished(STEP)
    assert position.on_batch(current, 2, STEP, PARTICIPANT) == effects


@pytest.mark.parametrize(
    ("by_next", "attempt", "is_loop", "has_all_batches", "is_own", "rewinds"),
    [
        (True, 1, False, True, False, True),
        (False, 1, True, True, False, True),
        (True, 1, True, False, False, True),
        (True, 1, False, False, False, False),
        (False, 1, True, False, False, False),
        (True, 2, True, True, False, False),
        (True, None, True, True, False, False),
        (True, 1, True, True, True, False),
    ],
)
def test_when_a_fetch_undoes_a_peek_of_attempt_1(by_next, attempt, is_loop, has_all_batches, is_own, rewinds):
    position = Position()
    peek = position.begin_pass(0, is_loop=not by_next)
    position.on_possible_peek(peek, 1, by_next=by_next)
    fetch = {"is_loop": is_loop, "has_all_batches": has_all_batches, "current": peek if is_own else None}
    assert [position.undo_peek(attempt, **fetch) for _ in range(2)] == [rewinds, False]


@pytest.mark.parametrize(
    ("counting", "is_loop", "second_epoch", "is_irregular"),
    [
        (FROM_ZERO, True, 1, False),
        (FROM_ZERO, True, 0, True),
        (UNKNOWN, False, 1, True),
        (FROM_JOB, True, 0, False),
        (MANAGED, False, 0, False),
    ],
)
def test_which_two_passes_cannot_be_replayed_as_empty_ones(counting, is_loop, second_epoch, is_irregular):
    position, found = restarted(counting, 0), []
    for epoch in (0, second_epoch):
        current = position.begin_pass(epoch, is_loop=is_loop)
        position.on_batch(current, epoch, STEP, PARTICIPANT)
        found += [position.on_commit(), position.on_commit()]
    assert found == [False, False, is_irregular, False]


def test_only_a_repeated_heal_from_the_same_peers_at_the_same_step_keeps_the_gradients():
    position, heals = Position(), [(0, "ab"), (0, "ab"), (0, "bc"), (1, "bc")]
    assert [position.on_late_heal(*each) for each in heals] == [True, False, True, True]
