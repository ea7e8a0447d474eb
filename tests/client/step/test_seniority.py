"""A joining replica that disagrees with the job gets the error, and those that were training do not."""

from __future__ import annotations

from contextlib import nullcontext
from datetime import timedelta

import pytest

from procguard.client.step.description import Description, state_notes
from procguard.client.step.heal_plan import recovery_plan
from procguard.client.step.machine import MISMATCHES_MAX, QuorumTerms, Round, StepMachine, StepOptions
from procguard.errors import CollectiveError, CollectiveMismatch, ProcGuardError, UsageError
from tests.client.step.test_formation import MINUTE, Harness, QueuedWork, peer, quorum, quorum_with

EARLIER_RELEASE = None
JOINING = 0


def member(name, first_commit, settings="", **fields):
    data = Description([settings, *state_notes(None, first_commit=first_commit)]).encode()
    return peer(name)._replace(data=data, **fields)


def fail_steps(first_commits, error, **options):
    """Fail several steps of replica a. ``first_commits`` are those of a and its peers."""
    machine = StepMachine(StepOptions(**options), "a", group_rank=0, group_size=1)
    formed = quorum(9, *map(member, "abc", first_commits))
    for failures in range(1, MISMATCHES_MAX + 1):
        current = Round(QuorumTerms(), timedelta(seconds=1), error=error)
        machine.adopt(current, formed, recovery_plan(formed, "a", group_rank=0, init_sync=True))
        machine.finish(current, commits=False, now=0.0)
        machine.check_retries(current, failures)


@pytest.mark.parametrize(
    ("first_commits", "raises"),
    [
        ((1, JOINING), False),
        ((1, 2), False),
        ((2, 1, JOINING), False),
        ((2, 1), True),
        ((JOINING, 1), True),
        ((1, 1), True),
        ((JOINING, JOINING), True),
        ((1, EARLIER_RELEASE), True),
    ],
)
def test_repeated_mismatches_raise_on_the_replicas_that_began_last(first_commits, raises):
    with pytest.raises(UsageError) if raises else nullcontext():
        fail_steps(first_commits, CollectiveMismatch("differs", 9))


@pytest.mark.parametrize(
    ("first_commits", "error", "raises"),
    [
        ((1, JOINING), CollectiveError("closed", 9), False),
        ((1, 2), CollectiveMismatch("differs", 9), False),
        ((1, 2), CollectiveError("closed", 9), True),
        ((1, JOINING), RuntimeError("its own error"), True),
        ((JOINING, 1), CollectiveError("closed", 9), True),
    ],
)
def test_a_joining_replica_does_not_use_up_the_retries_of_its_peers(first_commits, error, raises):
    with pytest.raises(ProcGuardError, match="max_retries") if raises else nullcontext():
        fail_steps(first_commits, error, max_retries=0)


@pytest.mark.parametrize("step", [0, 5, 6], ids=["behind", "level", "ahead"])
@pytest.mark.parametrize(
    "edit", [{"settings": "wide"}, {"ranks": peer("b").ranks * 2}], ids=["model", "size"]
)
@pytest.mark.parametrize("is_joining", [False, True])
def test_other_settings_raise_only_on_the_joining_replica_whatever_state_it_has(is_joining, edit, step):
    harness = Harness()
    harness.formation._machine.first_commit = JOINING if is_joining else 1
    other = member("0", 1 if is_joining else JOINING, step=step, committed_in=9, **edit)
    harness.membership.answer(quorum_with(10, other))
    current = Round(QuorumTerms(settings=("narrow",)), MINUTE, queued_cuda_work=QueuedWork())
    with pytest.raises(UsageError) if is_joining else nullcontext():
        harness.formation.run(current)
    assert is_joining or isinstance(current.error, CollectiveError)
