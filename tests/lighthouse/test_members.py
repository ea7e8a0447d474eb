"""Unit tests of the lighthouse's records of jobs and members, including the member state machine.

A member is a replica that has joined the lighthouse. Its state is alive, suspect (possibly failed), failed or
left. It is overdue if it has requested no quorum for so long that the majority is computed without it.
"""

from __future__ import annotations

from itertools import product

import pytest

from procguard.lighthouse.members import TRANSITIONS, Job, Member, Slot, Trigger
from procguard.wire.messages import (
    Cause,
    CauseKind,
    Hello,
    Incarnation,
    Notice,
    Participant,
    Process,
)
from procguard.wire.snapshot_messages import MemberState

ALIVE, SUSPECT, FAILED, LEFT = MemberState

TABLE = [
    (ALIVE, Trigger.HELLO, ALIVE),
    (SUSPECT, Trigger.HELLO, ALIVE),
    (ALIVE, Trigger.HEARTBEAT, ALIVE),
    (SUSPECT, Trigger.HEARTBEAT, ALIVE),
    (ALIVE, Trigger.CONNECTION_LOST, SUSPECT),
    (SUSPECT, Trigger.CONNECTION_LOST, SUSPECT),
    (ALIVE, Trigger.EVICTION_POSTPONED, SUSPECT),
    (SUSPECT, Trigger.EVICTION_POSTPONED, SUSPECT),
    (SUSPECT, Trigger.GRACE_EXPIRED, FAILED),
    (ALIVE, Trigger.LEASE_EXPIRED, FAILED),
    (SUSPECT, Trigger.LEASE_EXPIRED, FAILED),
    (ALIVE, Trigger.EXIT_REPORTED, FAILED),
    (SUSPECT, Trigger.EXIT_REPORTED, FAILED),
    (ALIVE, Trigger.STOPPED, FAILED),
    (SUSPECT, Trigger.STOPPED, FAILED),
    (ALIVE, Trigger.STALLED, FAILED),
    (SUSPECT, Trigger.STALLED, FAILED),
    (ALIVE, Trigger.SUPERSEDED, FAILED),
    (SUSPECT, Trigger.SUPERSEDED, FAILED),
    (SUSPECT, Trigger.RECONNECT_EXPIRED, FAILED),
    (ALIVE, Trigger.OPERATOR, FAILED),
    (SUSPECT, Trigger.OPERATOR, FAILED),
    (ALIVE, Trigger.LEAVE, LEFT),
    (SUSPECT, Trigger.LEAVE, LEFT),
]
IN_TABLE = {(state, trigger) for state, trigger, _ in TABLE}
IMPOSSIBLE = [pair for pair in product(MemberState, Trigger) if pair not in IN_TABLE]

HELLO = Hello(
    "train",
    "a",
    b"t" * 16,
    Process("host", "boot", 7, 8),
    0,
    1,
    "",
    None,
    b"",
    "",
    0,
    1,
    progress_timeout_s=9.0,
)
REQUEST = Participant("a", Incarnation(1, 1), 1, 0, 0, 1, "", False, 0, b"", ())


def member(state: MemberState = ALIVE) -> Member:
    return Member("train", "a", Incarnation(1, 1), state, now=10.0)


@pytest.mark.parametrize(("state", "trigger", "to"), TABLE)
def test_each_allowed_transition_sets_the_state_and_its_timestamp(
    state: MemberState, trigger: Trigger, to: MemberState
) -> None:
    one = member(state)
    one.transition(trigger, now=12.0)
    assert one.state is to
    assert one.state_since == (10.0 if to is state else 12.0)


@pytest.mark.parametrize(("state", "trigger"), IMPOSSIBLE)
def test_a_transition_that_is_not_allowed_raises_an_assertion_error(
    state: MemberState, trigger: Trigger
) -> None:
    with pytest.raises(AssertionError, match=f"a: no transition from {state.name} on {trigger.name}"):
        member(state).transition(trigger, now=12.0)


def test_the_transition_table_contains_exactly_the_expected_state_and_trigger_pairs() -> None:
    assert set(TRANSITIONS) == IN_TABLE


def test_no_transition_leads_out_of_the_failed_or_left_state() -> None:
    assert not [state for state, _ in TRANSITIONS if state in (FAILED, LEFT)]


@pytest.mark.parametrize(("state", "live"), [(ALIVE, True), (SUSPECT, True), (FAILED, False), (LEFT, False)])
def test_alive_and_suspect_members_count_as_live(state: MemberState, live: bool) -> None:
    assert member(state).live is live


def test_a_hello_from_the_trainer_does_not_overwrite_the_address_of_its_monitor_process() -> None:
    """Both the trainer and its monitor process send a Hello message to join the lighthouse."""
    one = Slot(member(), HELLO, now=10.0)
    one.update(HELLO._replace(topic=b"\0nonce"), b"listener")
    assert (one.listener_peer, one.topic) == (b"listener", b"\0nonce")
    one.update(HELLO._replace(progress_timeout_s=5.0), b"trainer")
    assert (one.listener_peer, one.topic) == (b"listener", b"\0nonce")
    assert (one.process, one.progress_timeout_s) == (HELLO.process, 5.0)


def test_a_member_is_complete_only_when_all_its_ranks_have_joined() -> None:
    one = member()
    one.group_world_size = 2
    assert not one.complete
    for rank in (1, 0):
        one.slots[rank] = Slot(one, HELLO._replace(group_rank=rank), now=10.0)
    assert one.complete


def test_a_member_is_overdue_once_idle_for_both_the_join_timeout_and_ten_step_durations() -> None:
    one = member()
    assert not one.overdue(now=70.0, join_timeout_s=60.0)
    assert one.overdue(now=70.1, join_timeout_s=60.0)
    one.longest_step_s = 7.0
    assert not one.overdue(now=80.0, join_timeout_s=60.0)
    assert one.overdue(now=80.1, join_timeout_s=60.0)


def test_a_member_with_a_pending_request_is_never_overdue() -> None:
    one = member()
    one.request = REQUEST
    assert not one.overdue(now=1e6, join_timeout_s=60.0)


def test_a_job_remembers_how_the_last_incarnation_of_a_replica_ended() -> None:
    """An incarnation is one membership of a replica. All earlier ones count as superseded."""
    job = Job("train", 1)
    first, second, third = (Incarnation(1, number) for number in (1, 2, 3))
    stopped, superseded = Cause(CauseKind.STOPPED), Cause(CauseKind.SUPERSEDED)
    assert not job.has_ended("a", first)
    assert job.cause_of_end("a", first) == superseded, "the default for an unknown cause"
    job.notices.add(Notice("a", second, stopped, 0))
    assert [job.has_ended("a", one) for one in (first, second, third)] == [True, True, False]
    assert job.cause_of_end("a", second) == stopped
    assert job.cause_of_end("a", first) == superseded
