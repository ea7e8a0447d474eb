"""The benchmarks' analysis of training event logs, tested with synthetic logs.

When a benchmark kills a replica, the other replicas should receive a failure notification about it. A
notification is a false positive if no injected kill explains it. The analysis also finds the steps at which
the replicas' weights diverged.
"""

from __future__ import annotations

from typing import Any

from benchmarks.loops.analysis import (
    Kill,
    differing_steps,
    false_notices,
    notices_of,
)
from benchmarks.loops.journal import Event

FIRST, SECOND = [1, 1], [1, 4]
"""Two incarnations of replica 0. An incarnation is one run of a replica, from its start until it exits."""


def notification(at: float, replica: int, incarnation: list[int]) -> Event:
    return {"at": at, "event": "notified", "replica_id": str(replica), "incarnation": incarnation}


def step(at: float, number: int, **facts: Any) -> Event:
    return {
        "at": at,
        "event": "step",
        "step": number,
        "committed": True,
        "replicas": 3,
        "weights": "w",
        **facts,
    }


START: Event = {"at": 0.0, "event": "start", "pid": 1}


def test_each_kill_is_matched_to_the_notification_that_each_surviving_replica_received_about_it() -> None:
    first, second = Kill(10.0, 0), Kill(20.0, 0)
    one, two = notification(10.5, 0, FIRST), notification(20.25, 0, SECOND)
    journals = {(0, 0): [], (1, 0): [one, two], (2, 0): [two]}
    assert notices_of(first, [first, second], journals) == [one, None]
    assert notices_of(second, [first, second], journals) == [two, two]


def test_a_notification_about_a_process_that_was_not_killed_is_a_false_positive() -> None:
    """This includes earlier and later processes of the replica that was killed."""
    kill = Kill(10.0, 0)
    right, before, after = (
        notification(10.5, 0, FIRST),
        notification(9.0, 0, [1, 0]),
        notification(15.0, 0, SECOND),
    )
    other = notification(10.6, 1, [1, 2])
    assert false_notices([kill], {(1, 0): [before, right], (2, 0): [right, other, after]}) == [
        before,
        other,
        after,
    ]
    assert false_notices([], {(1, 0): [right]}) == [right]


def test_a_notification_to_a_restarted_replica_about_its_own_earlier_kill_is_not_a_false_positive() -> None:
    kill = Kill(10.0, 0)
    journals = {(0, 0): [notification(15.0, 0, FIRST)], (1, 0): [notification(10.5, 0, FIRST)]}
    assert false_notices([kill], journals) == []


def test_a_step_at_which_two_replicas_have_different_weights_is_reported_as_diverged() -> None:
    same = [START, step(1.0, 1), step(2.0, 2)]
    assert differing_steps({(0, 0): same, (1, 0): same}) == []
    assert differing_steps({(0, 0): same, (1, 0): [START, step(1.0, 1), step(2.0, 2, weights="v")]}) == [2]


def test_different_weights_at_the_last_step_of_a_killed_process_do_not_count_as_divergence() -> None:
    ended = [START, step(1.0, 1), step(2.0, 2, weights="v"), START, step(4.0, 3)]
    assert differing_steps({(0, 0): ended, (1, 0): [START, step(1.0, 1), step(3.0, 2), step(4.0, 3)]}) == []


def test_different_weights_on_different_ranks_of_one_replica_do_not_count_as_divergence() -> None:
    assert differing_steps({(0, 0): [START, step(1.0, 1)], (0, 1): [START, step(1.0, 1, weights="v")]}) == []
