"""Pure functions that assign tasks (units of work) to workers and reassign those of failed workers.

Each unfinished task is either assigned to exactly one worker or waiting in the queue.

A task that was queued because its worker failed is an *orphan*. Orphans are reassigned automatically when a
worker starts. Tasks that a user queued stay in the queue until they are explicitly assigned.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from procguard.errors import UsageError

COMPLETED_COUNT_MAX = 10_000
"""How many completed task IDs are remembered, so that these tasks are not run again."""


@dataclass(frozen=True, slots=True)
class Task:
    payload: Any = None
    """JSON data for the worker that owns the task."""
    worker_id: str | None = None
    """The owner, or None if the task is queued or completed."""
    orphan_of: str | None = None
    """The worker whose failure put the task in the queue."""
    completed: bool = False


class TaskTable(NamedTuple):
    tasks: Mapping[str, Task] = {}
    queue: tuple[str, ...] = ()
    """Unassigned tasks in FIFO order."""


@dataclass(frozen=True, slots=True)
class Move:
    task_id: str
    source: str
    target: str | None
    """The worker that receives the task, or None to move the task to the queue."""


def tasks_of(table: TaskTable, worker_id: str) -> list[str]:
    """Return a worker's tasks in the order they were added."""
    return [task_id for task_id, task in table.tasks.items() if task.worker_id == worker_id]


def task_counts(table: TaskTable) -> Counter[str]:
    return Counter([task.worker_id for task in table.tasks.values() if task.worker_id is not None])


def check(table: TaskTable) -> None:
    """Raise ``ValueError`` unless each task has exactly one state: assigned, queued once, or completed."""
    queued = Counter(table.queue)
    for task_id, task in table.tasks.items():
        places = queued.pop(task_id, 0)
        if task.worker_id is not None:
            places += 1
        if task.completed:
            places += 1
        if places != 1:
            raise ValueError(f"task {task_id!r} appears in {places} places")
    if queued:
        raise ValueError(f"the queue contains the unknown task {next(iter(queued))!r}")


def add(table: TaskTable, task_id: str, payload: Any, worker_id: str | None) -> TaskTable:
    """Return the table with a new assigned or queued task. Raises ``UsageError`` if the ID exists."""
    if task_id in table.tasks:
        raise UsageError(f"task {task_id!r} already exists; use another task_id")
    queue = table.queue if worker_id is not None else (*table.queue, task_id)
    return TaskTable({**table.tasks, task_id: Task(payload, worker_id)}, queue)


def assign(table: TaskTable, task_id: str, worker_id: str) -> TaskTable:
    """Return the table with the task assigned. Raises ``UsageError`` if it is unknown or completed."""
    task = _get_unfinished_task(table, task_id)
    return _replaced(table, {task_id: Task(task.payload, worker_id)})


def complete(table: TaskTable, task_id: str) -> TaskTable:
    """Return the table with the task completed. Idempotent. Raises ``UsageError`` for an unknown task."""
    if task_id in table.tasks and table.tasks[task_id].completed:
        return table
    _get_unfinished_task(table, task_id)
    others = {other: task for other, task in table.tasks.items() if other != task_id}
    done = [other for other, task in others.items() if task.completed]
    for forgotten in done[: max(0, len(done) + 1 - COMPLETED_COUNT_MAX)]:
        del others[forgotten]
    queue = tuple([other for other in table.queue if other != task_id])
    return TaskTable({**others, task_id: Task(completed=True)}, queue)


def dequeue(table: TaskTable, worker_id: str) -> tuple[TaskTable, str | None]:
    """Assign the first queued task to a worker. Return the new table and the task's ID, if any."""
    if not table.queue:
        return table, None
    return assign(table, table.queue[0], worker_id), table.queue[0]


def plan_moves(table: TaskTable, failed: Collection[str], healthy: Iterable[str]) -> tuple[Move, ...]:
    """Plan to move each task of the failed workers to the healthy worker with the fewest tasks.

    Ties are broken by name, so the result is deterministic. Without healthy workers, tasks go to the queue.
    """
    load = {worker_id: task_counts(table)[worker_id] for worker_id in sorted(set(healthy) - set(failed))}
    moves = []
    for task_id, task in table.tasks.items():
        if task.worker_id in failed and task.worker_id is not None:
            target = min(load, key=load.__getitem__, default=None)
            moves.append(Move(task_id, task.worker_id, target))
            if target is not None:
                load[target] += 1
    return tuple(moves)


def apply_moves(table: TaskTable, moves: Iterable[Move]) -> TaskTable:
    """Return the table after these moves, skipping tasks whose owner has changed since planning."""
    changed = {
        move.task_id: Task(task.payload, move.target, None if move.target else move.source)
        for move in moves
        if (task := table.tasks.get(move.task_id)) and task.worker_id == move.source
    }
    return _replaced(table, changed)


def assign_orphans(
    table: TaskTable,
    starting: Collection[str],
    eligible: Collection[str],
    configured_owners: Mapping[str, str] | None = None,
) -> TaskTable:
    """Return the table with queued orphans assigned to the workers in ``starting``.

    Each orphan goes to a worker in ``starting``, chosen in the following order of preference:

    1. Its original worker.
    2. The worker that ``configured_owners`` maps its task ID to. It must name only workers in ``starting``.
    3. The worker in ``eligible`` with the fewest tasks.
    """
    load = {worker_id: task_counts(table)[worker_id] for worker_id in sorted({*starting} & {*eligible})}
    changed = {}
    for task_id in table.queue:
        task = table.tasks[task_id]
        if task.orphan_of is None:
            continue
        preferred_owner = (
            task.orphan_of if task.orphan_of in starting else (configured_owners or {}).get(task_id)
        )
        target = preferred_owner or min(load, key=load.__getitem__, default=None)
        if target is not None:
            changed[task_id] = Task(task.payload, target)
            if target in load:
                load[target] += 1
    return _replaced(table, changed)


def _get_unfinished_task(table: TaskTable, task_id: str) -> Task:
    if task_id not in table.tasks:
        raise UsageError(f"unknown task {task_id!r}; create it with add_task")
    task = table.tasks[task_id]
    if task.completed:
        raise UsageError(f"task {task_id!r} is completed; use a new task_id to run it again")
    return task


def _replaced(table: TaskTable, changed: Mapping[str, Task]) -> TaskTable:
    """Return the table with these tasks replaced and the queue updated to match."""
    if not changed:
        return table
    kept = [task_id for task_id in table.queue if task_id not in changed]
    fresh = [task_id for task_id, task in changed.items() if task.worker_id is None and not task.completed]
    return TaskTable({**table.tasks, **changed}, (*kept, *fresh))
