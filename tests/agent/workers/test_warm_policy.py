"""When a standby imports, and when a warm attempt is retried cold, in virtual time."""

from __future__ import annotations

import pytest

from procguard.agent.command_line.job_plan import build_plan
from procguard.agent.command_line.options import parse
from procguard.agent.group import machine
from procguard.agent.workers.warm_policy import Duty, Facts, WarmPolicy, rest_s, uses_standby
from procguard.client.rendezvous.rounds import Node, Round
from procguard.wire.rendezvous_messages import CancelKind

GIB = 1 << 30
TRAINING = Facts(has_stepped=True, has_snapshot=True, spare_bytes=8 * GIB)


def plan_of(options="--checkpoint-dir=/run1", **environment):
    return build_plan(parse([*options.split(), __file__], environment), environment)


def policy_after(*history, options="--checkpoint-dir=/run1"):
    """The first attempt reaches its first step after 100 s."""
    policy = WarmPolicy(plan_of(options))
    policy.observe(Facts(), 0.0)
    policy.attempt_began(0.0, is_warm=False)
    for facts in history:
        policy.observe(facts, 100.0)
    return policy


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("", False),
        ("--checkpoint-dir=/run1", True),
        ("--max-restarts=1", True),
        ("--checkpoint-dir=/run1 --max-restarts=0", False),
        ("--checkpoint-dir=/run1 --max-restarts=0 --nnodes=2", True),
        ("--checkpoint-dir=/run1 --no-warm-restart", False),
        ("--checkpoint-dir=/run1 --diagnosis=off", False),
        ("--checkpoint-dir=/run1 --replicas=2", False),
        ("--replicas=2 --warm-restart", True),
    ],
)
def test_which_jobs_may_get_a_standby(options, expected):
    assert uses_standby(plan_of(options)) == expected
    assert uses_standby(plan_of(options, PET_WARM_RESTART="0")) == ("--warm-restart" in options)


@pytest.mark.parametrize(
    ("changes", "duty"),
    [
        ({}, Duty.IMPORT),
        ({"has_snapshot": False}, Duty.PAUSE),
        ({"has_stepped": False}, Duty.PAUSE),
        ({"may_restart": False}, Duty.PAUSE),
        ({"spare_bytes": GIB // 2}, Duty.RELEASE),
        ({"next_buffer_bytes": 8 * GIB - 1}, Duty.RELEASE),
        ({"next_buffer_bytes": 9 * GIB}, Duty.IMPORT),
    ],
)
def test_the_default_standby_needs_a_snapshot_and_memory_that_snapshots_cannot_use(changes, duty):
    assert policy_after(TRAINING._replace(**changes)).duty is duty
    assert policy_after(TRAINING._replace(**changes), options="--warm-restart").duty is Duty.IMPORT


def test_the_memory_that_a_released_standby_frees_does_not_start_another():
    tight, full = TRAINING._replace(spare_bytes=GIB // 2), TRAINING._replace(spare_bytes=-1)
    assert policy_after(TRAINING, tight).duty is Duty.IMPORT
    assert policy_after(TRAINING, full, tight).duty is Duty.RELEASE
    assert policy_after(TRAINING, full, TRAINING).duty is Duty.IMPORT


def test_a_warm_attempt_is_on_trial_until_its_first_step():
    policy = policy_after(TRAINING)
    policy.attempt_began(500.0, is_warm=True)
    for facts, expected in [
        (Facts(idle_s=199), (True, False)),
        (Facts(idle_s=201), (True, True)),
        (TRAINING._replace(idle_s=999), (False, False)),
        (TRAINING._replace(difference="differs"), (True, False)),
    ]:
        policy.observe(facts, 900.0)
        assert (policy.is_on_trial, policy.is_hung) == expected


def test_a_job_stays_cold_after_a_cold_retry():
    policy = policy_after(TRAINING)
    policy.stay_cold()
    policy.attempt_began(500.0, is_warm=False)
    assert not policy.is_on_trial
    policy.observe(TRAINING, 600.0)
    assert (policy.duty, policy.obstacle) == (Duty.STAY_COLD, "a warm attempt has failed")


def test_the_last_resume_that_a_snapshot_allows_is_cold():
    assert policy_after(Facts(has_begun_resume=True)).obstacle
    assert not policy_after(TRAINING._replace(has_begun_resume=True)).obstacle


def test_the_standby_rests_only_if_it_competes_for_a_cpu():
    assert (rest_s(1.0, 0.01), rest_s(1.0, 0.5)) == (0.0, 4.0)


@pytest.mark.parametrize(
    ("event", "is_retried"),
    [
        (machine.WorkerHangs(0, "hangs"), True),
        (machine.WorkerHangs(0, "hangs", is_uninterruptible=True), False),
        (machine.RoundCanceled("a peer failed", CancelKind.WORKER_FAILED), True),
        (machine.RoundCanceled("a node was lost", CancelKind.NODE_LOST), False),
        (machine.Signaled(15), False),
    ],
)
def test_a_failure_on_trial_is_retried_instead_of_reported(event, is_retried):
    group = machine.GroupMachine(plan_of("--max-restarts=1"))
    group.step(machine.Joined(Round(2, 1, 0, (Node("a", "a", 1),), "a", 1)))
    group.observed = machine.Observed(is_on_trial=True)
    kinds = set(map(type, group.step(event)))
    assert (machine.RetryCold in kinds, machine.ReportFailure in kinds) == (is_retried, False)
    if is_retried:
        assert group.step(machine.WorkersStopped()) == ()
        assert group.step(machine.FailureReported(may_restart=True)) == (machine.Join(),)
