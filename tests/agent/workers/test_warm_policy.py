"""When a standby imports, and when a warm attempt is retried cold, in virtual time."""

from __future__ import annotations

import pytest

from procguard.agent.command_line.job_plan import build_plan
from procguard.agent.command_line.options import parse
from procguard.agent.group import machine, messages
from procguard.agent.workers.warm_policy import Duty, Facts, WarmPolicy, rest_s, uses_standby
from procguard.client.rendezvous.rounds import Node, Round
from procguard.wire.recovery_messages import Decision
from procguard.wire.rendezvous_messages import CancelKind

GIB = 1 << 30
TRAINING = Facts(has_stepped=True, has_snapshot=True, spare_bytes=8 * GIB)


def plan_of(options="--checkpoint-dir=/run1", **environment):
    return build_plan(parse([*options.split(), __file__], environment), environment)


def policy_after(*history, options="--checkpoint-dir=/run1"):
    policy = WarmPolicy(plan_of(options))
    policy.observe(Facts())
    policy.attempt_began(is_warm=False)
    for facts in history:
        policy.observe(facts)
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
    policy.attempt_began(is_warm=True)
    for facts, expected in [
        (Facts(), True),
        (TRAINING, False),
        (TRAINING._replace(difference="differs"), True),
    ]:
        policy.observe(facts)
        assert policy.is_on_trial == expected


@pytest.mark.parametrize(
    ("decision", "duty"), [(Decision(is_cold=True), Duty.IMPORT), (Decision(frees_memory=True), Duty.RELEASE)]
)
def test_a_cold_attempt_keeps_the_standby_unless_memory_has_run_out(decision, duty):
    policy = policy_after(TRAINING)
    policy.decision = decision
    assert policy.obstacle and policy.duty is duty
    policy.decision = Decision()
    assert not policy.obstacle and policy.duty is Duty.IMPORT


def test_the_standby_rests_only_if_it_competes_for_a_cpu():
    assert (rest_s(1.0, 0.01), rest_s(1.0, 0.5)) == (0.0, 4.0)


@pytest.mark.parametrize(
    ("event", "is_retried"),
    [
        (messages.WorkerHangs(0, "hangs"), True),
        (messages.WorkerHangs(0, "hangs", is_uninterruptible=True), False),
        (messages.RoundCanceled("a peer failed", CancelKind.WORKER_FAILED), True),
        (messages.RoundCanceled("a node was lost", CancelKind.NODE_LOST), False),
        (messages.Signaled(15), False),
    ],
)
def test_a_failure_on_trial_is_retried_instead_of_reported(event, is_retried):
    group = machine.GroupMachine(plan_of("--max-restarts=1"))
    group.step(messages.Joined(Round(2, 1, 0, (Node("a", "a", 1),), "a", 1)))
    group.observed = messages.Observed(is_on_trial=True)
    kinds = set(map(type, group.step(event)))
    assert (messages.RetryCold in kinds, messages.ReportFailure in kinds) == (is_retried, False)
    if is_retried:
        assert group.step(messages.WorkersStopped()) == ()
        assert group.step(messages.FailureReported(may_restart=True)) == (messages.Join(),)
