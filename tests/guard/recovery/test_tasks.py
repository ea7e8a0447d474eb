"""The functions that assign tasks to the workers of ProcGuard's process supervisor.

A task is a work item, such as a data shard. Every unfinished task must either belong to exactly one worker or
wait in the queue. A task is orphaned if it was queued because its worker failed or was removed.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from procguard.errors import UsageError
from procguard.guard.recovery import tasks
from procguard.guard.recovery.tasks import Move, Task, TaskTable


def table(*queue: str, **owners: str) -> TaskTable:
    """Return a table in which ``t1="a"`` assigns t1 to worker a, and positional tasks are queued."""
    owned = {name: Task(worker_id=owner) for name, owner in owners.items()}
    return TaskTable({**owned, **{name: Task() for name in queue}}, queue)


def test_a_failed_workers_tasks_go_to_the_least_loaded_workers() -> None:
    before = table(t1="a", t2="a", t3="a", t4="b", t5="c", t6="c")
    moves = tasks.plan_moves(before, {"a"}, ["b", "c"])
    assert moves == (Move("t1", "a", "b"), Move("t2", "a", "b"), Move("t3", "a", "c"))
    after = tasks.apply_moves(before, moves)
    assert tasks.task_counts(after) == {"b": 3, "c": 3}
    assert tasks.tasks_of(after, "a") == []


def test_tasks_of_a_failed_worker_are_never_reassigned_to_another_failed_worker() -> None:
    moves = tasks.plan_moves(table(t1="a", t2="b"), {"a", "b"}, ["a", "b", "c"])
    assert {move.target for move in moves} == {"c"}


def test_tasks_are_queued_if_no_worker_is_healthy_and_are_assigned_when_workers_start() -> None:
    before = table("mine", t1="a", t2="b")
    after = tasks.apply_moves(before, tasks.plan_moves(before, {"a", "b"}, []))
    assert after.queue == ("mine", "t1", "t2")
    assert after.tasks["t1"].orphan_of == "a"
    given = tasks.assign_orphans(after, ["b", "c"], ["b", "c"])
    assert given.queue == ("mine",)
    # Task t1 goes to the first idle worker by name, because its previous owner is not starting.
    assert given.tasks["t1"].worker_id == "b"
    assert given.tasks["t2"].worker_id == "b"  # Task t2 returns to its previous owner.
    assert tasks.assign_orphans(after, [], []) is after
    assert tasks.assign_orphans(after, ["c"], []) is after, "c does not accept tasks"


def test_orphaned_task_returns_to_its_previous_owner_if_that_worker_is_starting() -> None:
    """Otherwise, the task goes to the worker that the configuration file assigns it to."""
    before = table(t1="gone", t2="gone", t3="a")
    orphans = tasks.apply_moves(before, tasks.plan_moves(before, {"gone", "a"}, []))
    configured = {"t1": "new", "t2": "new", "t3": "new"}
    given = tasks.assign_orphans(orphans, ["a", "new"], ["a"], configured)
    assert {name: task.worker_id for name, task in given.tasks.items()} == {
        "t1": "new",
        "t2": "new",
        "t3": "a",
    }


def test_planned_reassignment_is_skipped_if_the_task_was_since_assigned_elsewhere_or_completed() -> None:
    before = table(t1="a")
    moves = tasks.plan_moves(before, {"a"}, ["b"])
    assert tasks.apply_moves(tasks.assign(before, "t1", "c"), moves).tasks["t1"].worker_id == "c"
    assert tasks.apply_moves(tasks.complete(before, "t1"), moves).tasks["t1"].completed


def test_dequeue_assigns_the_oldest_queued_task() -> None:
    after, taken = tasks.dequeue(table("t1", "t2"), "a")
    assert (taken, after.queue, after.tasks["t1"].worker_id) == ("t1", ("t2",), "a")
    assert tasks.dequeue(table(t1="a"), "b")[1] is None


def test_oldest_completed_tasks_are_dropped_when_their_number_exceeds_the_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tasks, "COMPLETED_COUNT_MAX", 2)
    after = table(t1="a", t2="a", t3="a", t4="a")
    for name in ("t1", "t2", "t3", "t3"):
        after = tasks.complete(after, name)
    assert list(after.tasks) == ["t4", "t2", "t3"]


@pytest.mark.parametrize(
    ("operation", "expected_error"),
    [
        (lambda b: tasks.add(b, "t1", None, "b"), "task 't1' already exists"),
        (lambda b: tasks.assign(b, "t9", "b"), "unknown task 't9'"),
        (lambda b: tasks.complete(b, "t9"), "unknown task 't9'"),
        (lambda b: tasks.assign(tasks.complete(b, "t1"), "t1", "b"), "task 't1' is completed"),
    ],
)
def test_operations_on_duplicate_unknown_or_completed_tasks_raise_a_usage_error(
    operation: Any, expected_error: str
) -> None:
    with pytest.raises(UsageError) as caught:
        operation(table(t1="a"))
    assert str(caught.value).startswith(expected_error)


@pytest.mark.parametrize(
    "invalid_table",
    [
        TaskTable({"t1": Task()}),
        TaskTable({"t1": Task(worker_id="a")}, ("t1",)),
        TaskTable({"t1": Task()}, ("t1", "t1")),
        TaskTable({}, ("t1",)),
        TaskTable({"t1": Task(worker_id="a", completed=True)}),
    ],
)
def test_consistency_check_raises_if_the_queue_and_the_task_assignments_contradict_each_other(
    invalid_table: TaskTable,
) -> None:
    with pytest.raises(ValueError, match="t1"):
        tasks.check(invalid_table)


class TaskOperations(RuleBasedStateMachine):
    """Applies random task operations, and checks that no task is ever lost or duplicated."""

    names = st.sampled_from(["t1", "t2", "t3", "t4"])
    workers = st.sampled_from("abc")
    worker_sets = st.frozensets(workers, max_size=3)

    def __init__(self) -> None:
        super().__init__()
        self.table = TaskTable()
        self.added_tasks: set[str] = set()

    def attempt(self, operation: Any) -> None:
        with suppress(UsageError):
            self.table = operation()

    @rule(name=names, worker_id=st.none() | workers)
    def add(self, name: str, worker_id: str | None) -> None:
        self.added_tasks.add(name)
        self.attempt(lambda: tasks.add(self.table, name, None, worker_id))

    @rule(name=names, worker_id=workers)
    def assign(self, name: str, worker_id: str) -> None:
        self.attempt(lambda: tasks.assign(self.table, name, worker_id))

    @rule(name=names)
    def complete(self, name: str) -> None:
        self.attempt(lambda: tasks.complete(self.table, name))

    @rule(worker_id=workers)
    def dequeue(self, worker_id: str) -> None:
        self.table = tasks.dequeue(self.table, worker_id)[0]

    @rule(failed=worker_sets, healthy=worker_sets)
    def move(self, failed: frozenset[str], healthy: frozenset[str]) -> None:
        self.table = tasks.apply_moves(self.table, tasks.plan_moves(self.table, failed, healthy))
        assert not any(tasks.tasks_of(self.table, worker_id) for worker_id in failed)

    @rule(starting=worker_sets)
    def assign_orphans(self, starting: frozenset[str]) -> None:
        self.table = tasks.assign_orphans(self.table, starting, starting)

    @invariant()
    def no_task_is_lost_or_duplicated(self) -> None:
        tasks.check(self.table)
        assert set(self.table.tasks) == self.added_tasks


TestTaskOperations = TaskOperations.TestCase
