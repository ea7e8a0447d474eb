"""The pure functions that plan a recovery from a worker failure: which workers stop and start, and when.

Tasks are work items that are assigned to workers. With task reassignment, a failed worker's tasks move to
healthy workers, which must restart to receive them. With ``stop_all``, a recovery restarts all running
workers, not only the failed ones.
"""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from procguard.guard.recovery import plan
from procguard.guard.recovery.plan import Recovery, RecoveryPolicy, Step, WorkerView, start_order
from procguard.guard.recovery.tasks import Task, TaskTable
from procguard.process.exits import WorkerState

RUNNING = WorkerView(WorkerState.RUNNING, wanted=True)
DEAD = WorkerView(WorkerState.FAILED, wanted=True)


def table(**owners: str) -> TaskTable:
    return TaskTable({name: Task(worker_id=owner) for name, owner in owners.items()})


def recovery_for(
    views: dict[str, WorkerView], *failed: str, tasks: TaskTable | None = None, **rules: bool
) -> Recovery:
    return plan.new_recovery(1, failed, views, tasks or TaskTable(), RecoveryPolicy(**rules))


@pytest.mark.parametrize(
    ("view", "should_run"),
    [
        (WorkerView(WorkerState.RUNNING), True),
        (WorkerView(WorkerState.WAITING), True),
        (WorkerView(WorkerState.STOPPED), False),
        (WorkerView(WorkerState.STOPPED, wanted=True), True),
        (WorkerView(WorkerState.FAILED, wanted=True), True),
        (WorkerView(WorkerState.FINISHED, wanted=True), False),
        (WorkerView(WorkerState.FINISHED, wanted=True, restart_always=True), True),
        (WorkerView(WorkerState.RUNNING, wanted=False), False),
        (WorkerView(WorkerState.RUNNING, wanted=True, stays_stopped=True), False),
    ],
)
def test_should_run_follows_the_process_state_the_operator_request_and_the_restart_policy(
    view: WorkerView, should_run: bool
) -> None:
    """``WorkerView.should_run`` is true for a worker that is active or that the operator wants to run.

    It is false if the operator stopped the worker, if the worker must not be restarted, or if it exited
    successfully without ``restart: always``.
    """
    assert view.should_run is should_run


def test_healthy_worker_is_stopped_only_with_stop_all_or_if_it_receives_a_reassigned_task() -> None:
    views = {
        "a": DEAD,
        "b": RUNNING,
        "c": WorkerView(WorkerState.STOPPED, wanted=False),
        "d": WorkerView(WorkerState.FINISHED, True),
    }
    assert recovery_for(views, "a").stop == ("a", "b")
    assert recovery_for(views, "a", stop_all=False).stop == ("a",)
    tasks = table(t1="a", t2="b")
    assert recovery_for(views, "a", tasks=tasks, stop_all=False, reassign=True).stop == ("a", "b")


def test_plan_has_only_stop_and_restart_steps_unless_checkpointing_or_readiness_wait_is_enabled() -> None:
    views = {"a": DEAD}
    assert recovery_for(views, "a").steps == (Step.STOP, Step.RESTART)
    full = plan.new_recovery(
        1, ["a"], views, TaskTable(), RecoveryPolicy(), with_checkpoint=True, wait_until_ready=True
    )
    assert full.steps == (Step.CHECKPOINT, Step.STOP, Step.RESTART, Step.READY, Step.RESUME)
    assert (full.step, plan.next_step(full).step) == (Step.CHECKPOINT, Step.STOP)
    done = full
    for _ in full.steps:
        done = plan.next_step(done)
    assert done.step is None


def test_another_worker_is_stopped_to_take_over_a_task_if_the_planned_recipient_also_fails() -> None:
    views = {"a": DEAD, "b": RUNNING, "c": RUNNING}
    tasks = table(t1="a", t2="b")
    first = recovery_for(views, "a", tasks=tasks, stop_all=False, reassign=True)
    assert first.stop == ("a", "c")
    both = plan.with_failures(first, ["c"], views, tasks)
    assert (both.failed, both.stop) == (("a", "c"), ("a", "b", "c"))


def decide_restarts(
    recovery: Recovery, views: dict[str, WorkerView], tasks: TaskTable, **more: Any
) -> plan.Decision:
    return plan.decide_restarts(recovery, views, tasks, 100.0, lambda: 0.0, **more)


def test_retrying_a_recovery_does_not_count_the_same_failure_twice_toward_the_restart_limit() -> None:
    views = {"a": DEAD, "b": RUNNING}
    first = decide_restarts(recovery_for(views, "a"), views, TaskTable())
    assert set(first.restarts) == {"a"}
    second = decide_restarts(
        plan.next_attempt(first.recovery, "why", from_stop_step=True), views, TaskTable()
    )
    assert (second.restarts, second.start_times) == ({}, {"a": 100.0, "b": 100.0})
    rewound = plan.rewind_to_stop_step(first.recovery, ["b"], views, TaskTable())
    assert set(decide_restarts(rewound, views, TaskTable()).restarts) == {"b"}


def test_recovery_keeps_the_start_time_of_a_worker_that_is_already_scheduled_to_start() -> None:
    views = {"a": DEAD, "b": WorkerView(WorkerState.WAITING, wanted=True, start_due=130.0)}
    assert decide_restarts(recovery_for(views, "a"), views, TaskTable()).start_times == {
        "a": 100.0,
        "b": 130.0,
    }


def test_recovery_fails_at_a_workers_restart_limit_only_if_the_job_cannot_continue_without_it() -> None:
    """The job can continue if ``stop_all`` is off, or if another worker can take over the worker's tasks."""
    never = WorkerView(WorkerState.FAILED, wanted=True, policy=plan.RestartPolicy(0))
    views = {"a": never, "b": RUNNING}
    assert decide_restarts(recovery_for(views, "a"), views, TaskTable()).recovery.hopeless.startswith(
        "a failed"
    )
    assert not decide_restarts(recovery_for(views, "a", stop_all=False), views, TaskTable()).recovery.hopeless
    assert not decide_restarts(
        recovery_for(views, "a", reassign=True), views, table(t1="a")
    ).recovery.hopeless
    both = {"a": never, "b": never}
    assert decide_restarts(recovery_for(both, "a", "b", reassign=True), both, table(t1="a")).recovery.hopeless


def test_tasks_are_not_reassigned_to_a_worker_that_is_configured_not_to_accept_tasks() -> None:
    """If no other worker accepts tasks, the failed worker restarts and keeps its own."""
    server = RUNNING._replace(takes_tasks=False)
    views = {"a": DEAD, "b": RUNNING, "server": server}
    tasks = table(t1="a", t2="b")
    recovery = recovery_for(views, "a", tasks=tasks, stop_all=False, reassign=True)
    assert recovery.stop == ("a", "b"), "the idle server is not a target"
    (move,) = decide_restarts(recovery, views, tasks).moves
    assert move.target == "b"
    alone = {"a": DEAD, "server": server}
    after = decide_restarts(recovery_for(alone, "a", stop_all=False, reassign=True), alone, table(t1="a"))
    assert after.moves == ()
    assert "a" in after.start_times, "no worker can take the task, so a restarts"


# --- start order


@pytest.mark.parametrize(
    ("starting", "depends_on", "expected"),
    [
        ("abc", {}, [["a", "b", "c"]]),
        ("abc", {"a": ["b"], "b": ["c"]}, [["c"], ["b"], ["a"]]),
        ("abcd", {"a": ["c"], "b": ["c"]}, [["c", "d"], ["a", "b"]]),
        ("ac", {"a": ["b"], "b": ["c"]}, [["c"], ["a"]]),
        ("a", {"a": ["gone"]}, [["a"]]),
        ("ab", {"a": ["b"], "b": ["a"]}, [["a", "b"]]),
        ("ab", {"a": ["a"]}, [["b"], ["a"]]),
        ("", {"a": ["b"]}, []),
    ],
)
def test_start_order_groups_workers_so_that_dependencies_start_before_their_dependents(
    starting: str, depends_on: dict[str, list[str]], expected: list[list[str]]
) -> None:
    assert start_order(starting, depends_on) == expected


@given(
    starting=st.frozensets(st.integers(0, 12).map(str)),
    edges=st.sets(st.tuples(st.integers(0, 12), st.integers(0, 12)).filter(lambda e: e[0] > e[1])),
)
def test_each_worker_starts_once_and_after_its_dependencies(
    starting: frozenset[str], edges: set[tuple[int, int]]
) -> None:
    depends_on: dict[str, list[str]] = {}
    for above, below in edges:
        depends_on.setdefault(str(above), []).append(str(below))
    order = start_order(starting, depends_on)
    place = {worker_id: at for at, group in enumerate(order) for worker_id in group}
    assert sorted(worker_id for group in order for worker_id in group) == sorted(starting)
    for above, needed in depends_on.items():
        for below in needed:
            assert not {above, below} <= place.keys() or place[below] < place[above]
