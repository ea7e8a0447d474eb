"""Pure functions that plan a recovery: which workers stop, where their tasks go, and when they restart.

The *guard* is ProcGuard's process supervisor, and a *task* is a unit of work that it assigns to a worker. A
recovery is a sequence of *steps*, such as stopping the workers. They are unrelated to training steps.

``chain`` runs the steps, and saves its progress in a ``Recovery`` record. After a crash, the next guard
repeats the unfinished step, so every step must be safe to repeat.

A task never runs on two workers: its old and new owners both exit before it is reassigned, and neither
restarts until the reassignment is saved.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any, NamedTuple

from procguard.guard.recovery.tasks import Move, TaskTable, plan_moves
from procguard.process.exits import WorkerState
from procguard.process.restart_policy import (
    RestartDecision,
    RestartHistory,
    RestartPolicy,
    decide_restart,
)

ALIVE_STATES = frozenset(
    {
        WorkerState.STARTING,
        WorkerState.RUNNING,
        WorkerState.STOPPING,
        WorkerState.UNKILLABLE,
        WorkerState.UNREACHABLE,
    }
)
"""States in which a worker has, or may have, a running process."""


class Step(str, Enum):
    """The steps of a recovery, in execution order."""

    CHECKPOINT = "checkpoint"
    """Let the workers that will be stopped save their state."""
    STOP = "stop"
    """Stop the workers, and then move their tasks if reassignment is enabled."""
    RESTART = "restart"
    """Start the workers in dependency order."""
    READY = "ready"
    """Wait until the workers are ready."""
    RESUME = "resume"
    """Call the user's ``after_restart`` checkpoint hook with the IDs of the restarted workers."""


class RecoveryPolicy(NamedTuple):
    stop_all: bool = True
    """Whether a recovery also stops all healthy workers."""
    reassign: bool = False
    """Whether a failed worker's tasks move to other workers."""


class WorkerView(NamedTuple):
    """A snapshot of a worker's state and settings, as input for planning."""

    state: WorkerState
    wanted: bool | None = None
    """True if the worker was asked to start, False if an operator stopped it, or None if neither."""
    stays_stopped: bool = False
    """Whether the worker has finished, or an earlier recovery decided not to restart it."""
    takes_tasks: bool = True
    """Whether the worker may receive other workers' tasks."""
    may_restart: bool = True
    restart_always: bool = False
    policy: RestartPolicy = RestartPolicy()
    restarts: RestartHistory = RestartHistory()
    start_due: float | None = None
    """The time of a pending start, in monotonic seconds."""
    failed_permanently: bool = False
    """Whether the worker has failed and will not be restarted automatically."""

    @property
    def is_alive(self) -> bool:
        return self.state in ALIVE_STATES

    @property
    def can_move_tasks(self) -> bool:
        """Whether the worker may lose or gain tasks.

        False for an unreachable worker, because it could still be processing its tasks.
        """
        return self.state is not WorkerState.UNREACHABLE

    @property
    def should_run(self) -> bool:
        if self.wanted is False or self.stays_stopped:
            return False
        waits = self.state is WorkerState.WAITING
        is_done = self.state is WorkerState.FINISHED and not self.restart_always
        return self.is_alive or waits or (self.wanted is True and not is_done)


@dataclass(frozen=True, slots=True)
class Recovery:
    """A recovery's plan and progress. The field names are keys of the state file."""

    number: int
    failed: tuple[str, ...]
    """The workers whose failures this recovery handles."""
    stop: tuple[str, ...]
    """The workers that must exit before any worker is started. Includes the failed workers."""
    steps: tuple[Step, ...]
    at: int = 0
    """Index of the current step, which may have begun. Earlier steps are complete."""
    attempt: int = 1
    started_at: float = 0.0
    """Unix seconds, for display."""
    stop_all: bool = True
    reassign: bool = False
    moves: tuple[Move, ...] = ()
    start: tuple[str, ...] = ()
    """The workers to start. Set when the stop step completes."""
    left_out: tuple[tuple[str, str], ...] = ()
    """The workers that will not restart, with the reason for each."""
    counted: tuple[str, ...] = ()
    """The workers whose failure is already in their restart history. A retry must not record it again."""
    trouble: str = ""
    """Why the last attempt failed."""
    hopeless: str = ""
    """The reason why the recovery is hopeless and must be abandoned, or "" if it can continue."""
    context: Mapping[str, Any] | None = None
    """A description of the workers when the recovery began, for diagnostics."""
    finished: bool = False
    """True if nothing crashed: the workers exited cleanly, but are configured with ``restart: always``.

    Such a recovery restarts only the finished workers. If another worker crashes meanwhile, the next recovery
    handles the crash.
    """

    @property
    def step(self) -> Step | None:
        return self.steps[self.at] if self.at < len(self.steps) else None

    @property
    def restarts_decided(self) -> bool:
        """Whether the stop step is complete."""
        return self.at > self.steps.index(Step.STOP)


class Decision(NamedTuple):
    """The restarts and task moves that are decided at the end of the stop step.

    The guard must save them in the same write that marks the step as complete. Otherwise, a crash could cause
    them to be applied twice.
    """

    recovery: Recovery
    moves: tuple[Move, ...]
    start_times: Mapping[str, float]
    """When to start each worker, in monotonic seconds."""
    restarts: Mapping[str, RestartHistory]
    left_out: Mapping[str, str]
    exhausted: frozenset[str]
    """The workers that stay stopped and have reached their restart limit."""


def new_recovery(
    number: int,
    failed: Iterable[str],
    views: Mapping[str, WorkerView],
    table: TaskTable,
    rules: RecoveryPolicy,
    *,
    started_at: float = 0.0,
    with_checkpoint: bool = False,
    wait_until_ready: bool = False,
    context: Mapping[str, Any] | None = None,
    finished: bool = False,
) -> Recovery:
    """Plan a new recovery. Set ``finished`` if the workers in ``failed`` exited cleanly."""
    steps = [Step.STOP, Step.RESTART]
    if wait_until_ready:
        steps.append(Step.READY)
    if with_checkpoint:
        steps = [Step.CHECKPOINT, *steps, Step.RESUME]
    empty = Recovery(
        number,
        failed=(),
        stop=(),
        steps=tuple(steps),
        started_at=started_at,
        stop_all=rules.stop_all,
        reassign=rules.reassign,
        context=context,
        finished=finished,
    )
    return with_failures(empty, failed, views, table)


def with_failures(
    recovery: Recovery, failed: Iterable[str], views: Mapping[str, WorkerView], table: TaskTable
) -> Recovery:
    """Return the recovery with these failures added. Call it only while ``restarts_decided`` is False.

    Workers that will receive a failed worker's tasks are stopped too, because tasks are passed at startup.
    """
    assert not recovery.restarts_decided, "a later failure belongs to the next recovery"
    all_failed = tuple(dict.fromkeys([*recovery.failed, *failed]))
    stop = set(all_failed) | set(recovery.stop)
    healthy = {worker_id for worker_id, view in views.items() if view.should_run} - set(all_failed)
    if recovery.stop_all:
        stop |= healthy
    elif recovery.reassign:
        takers = _takers(healthy, views)
        givers = [
            worker_id for worker_id in all_failed if worker_id not in views or views[worker_id].can_move_tasks
        ]
        stop |= {move.target for move in plan_moves(table, givers, takers) if move.target is not None}
    return replace(recovery, failed=all_failed, stop=tuple(sorted(stop)))


def rewind_to_stop_step(
    recovery: Recovery, failed: Collection[str], views: Mapping[str, WorkerView], table: TaskTable
) -> Recovery:
    """Rewind the recovery to the stop step, to include workers that failed after that step."""
    counted = tuple([worker_id for worker_id in recovery.failed if worker_id not in failed])
    back = replace(recovery, at=recovery.steps.index(Step.STOP), counted=counted)
    return with_failures(back, failed, views, table)


def decide_restarts(
    recovery: Recovery,
    views: Mapping[str, WorkerView],
    table: TaskTable,
    now: float,
    jitter: Callable[[], float],
    unkillable: Collection[str] = (),
) -> Decision:
    """Decide restarts and task moves after the workers in ``recovery.stop`` have exited.

    Workers in ``unkillable`` are not restarted.

    Healthy workers restart without a backoff, and each failed worker follows its restart policy. With task
    reassignment, the failed workers pass their tasks to healthy ones (the *takers*), and a
    worker that has given tasks away stays down.

    A recovery that stops all workers is hopeless if one has reached its restart limit, unless a healthy
    worker can take its tasks.
    """
    # On a retry, a failure that is already ``counted`` must not cost its worker a second restart. Such a
    # worker is treated like a healthy one, and keeps the start time that it was given.
    failed = {
        worker_id: decide_restart(views[worker_id].restarts, views[worker_id].policy, now, jitter())
        for worker_id in recovery.failed
        if worker_id in views and worker_id not in recovery.counted and worker_id not in unkillable
    }
    restartable = {worker_id for worker_id in failed if _can_restart(views[worker_id], failed[worker_id])}
    others = set(recovery.stop) - set(failed) - set(unkillable)
    healthy = {worker_id for worker_id in others if worker_id in views and views[worker_id].should_run}

    takers = _takers(healthy, views)
    moves = _task_moves(table, views, failed, restartable, takers) if recovery.reassign else ()
    restarting = restartable - {move.source for move in moves}

    start_times = {worker_id: max(now, views[worker_id].start_due or now) for worker_id in healthy}
    left_out = {
        worker_id: "it could not be killed" for worker_id in unkillable if worker_id in recovery.failed
    }
    restarts = {}
    exhausted = set()
    for worker_id, decision in failed.items():
        view = views[worker_id]
        is_at_limit = decision.delay_s is None
        if worker_id in restarting or is_at_limit:
            restarts[worker_id] = decision.restarts
        if worker_id in restarting:
            assert decision.delay_s is not None
            start_times[worker_id] = now + decision.delay_s
        elif _is_wanted(view):
            own_moves = [move for move in moves if move.source == worker_id]
            left_out[worker_id] = _left_out_reason(view, decision, own_moves)
            if is_at_limit and view.may_restart:
                exhausted.add(worker_id)

    why_hopeless = ""
    if exhausted and recovery.stop_all and not (recovery.reassign and takers):
        why_hopeless = f"{min(exhausted)} {left_out[min(exhausted)]}"
    return Decision(
        recovery=replace(
            recovery,
            at=recovery.steps.index(Step.RESTART),
            moves=(*recovery.moves, *moves),
            start=tuple(sorted(start_times)),
            left_out=tuple(sorted({**dict(recovery.left_out), **left_out}.items())),
            counted=recovery.failed,
            hopeless=why_hopeless,
        ),
        moves=moves,
        start_times=start_times,
        restarts=restarts,
        left_out=left_out,
        exhausted=frozenset(exhausted),
    )


def _can_restart(view: WorkerView, decision: RestartDecision) -> bool:
    return decision.delay_s is not None and view.may_restart and _is_wanted(view)


def _takers(worker_ids: Iterable[str], views: Mapping[str, WorkerView]) -> set[str]:
    """Return those of these workers that can receive tasks."""
    return {
        worker_id
        for worker_id in worker_ids
        if views[worker_id].takes_tasks and views[worker_id].can_move_tasks
    }


def _task_moves(
    table: TaskTable,
    views: Mapping[str, WorkerView],
    failed: Iterable[str],
    restartable: set[str],
    healthy_takers: set[str],
) -> tuple[Move, ...]:
    """Plan where the tasks of the ``failed`` workers go."""
    givers = {worker_id for worker_id in failed if views[worker_id].can_move_tasks}
    if healthy_takers:
        return plan_moves(table, givers, healthy_takers)
    # Only the workers that cannot restart give their tasks away, to those that can or else to the queue.
    return plan_moves(table, givers - restartable, _takers(restartable, views))


def next_step(recovery: Recovery) -> Recovery:
    return replace(recovery, at=recovery.at + 1)


def next_attempt(recovery: Recovery, trouble: str, *, from_stop_step: bool) -> Recovery:
    """Return the recovery for a retry after an error. ``trouble`` is the error message."""
    at = recovery.steps.index(Step.STOP) if from_stop_step else recovery.at
    return replace(recovery, attempt=recovery.attempt + 1, trouble=trouble, at=at)


def start_order(starting: Collection[str], depends_on: Mapping[str, Collection[str]]) -> list[list[str]]:
    """Sort the workers topologically into groups, each of which depends only on earlier groups.

    Indirect dependencies count: if A depends on B and B on C, then C starts before A even if B is not
    starting. Config validation rejects cycles, but if one occurs, its workers start together.
    """
    needs = {worker_id: all_dependencies(worker_id, depends_on) for worker_id in sorted(starting)}
    groups: list[list[str]] = []
    while needs:
        group = [worker_id for worker_id, needed in needs.items() if not needed & needs.keys()] or list(needs)
        groups.append(group)
        needs = {worker_id: needed for worker_id, needed in needs.items() if worker_id not in group}
    return groups


def stop_order(stopping: Collection[str], depends_on: Mapping[str, Collection[str]]) -> dict[str, set[str]]:
    """Map each worker to its dependents in ``stopping``, which must exit before it is stopped.

    Workers in a dependency cycle do not wait for each other.
    """
    needs = {worker_id: all_dependencies(worker_id, depends_on) for worker_id in stopping}
    dependents: dict[str, set[str]] = {worker_id: set() for worker_id in stopping}
    for worker_id, needed in needs.items():
        for name in needed & needs.keys():
            if worker_id not in needs[name]:
                dependents[name].add(worker_id)
    return dependents


def max_stop_duration(timeouts_s: Mapping[str, float], depends_on: Mapping[str, Collection[str]]) -> float:
    """Return the worst-case time to stop all workers in dependency order, given their stop timeouts."""
    dependents = stop_order(timeouts_s, depends_on)
    exits: dict[str, float] = {}
    # Sorting by the number of dependents visits each worker after all of its dependents.
    for worker_id in sorted(dependents, key=lambda name: len(dependents[name])):
        exits[worker_id] = timeouts_s[worker_id] + max(
            (exits[other_id] for other_id in dependents[worker_id]), default=0
        )
    return max(exits.values(), default=0)


def all_dependencies(worker_id: str, depends_on: Mapping[str, Collection[str]]) -> set[str]:
    reached: set[str] = set()
    ahead = list(depends_on.get(worker_id, ()))
    while ahead:
        needed = ahead.pop()
        if needed not in reached:
            reached.add(needed)
            ahead += depends_on.get(needed, ())
    return reached


def _is_wanted(view: WorkerView) -> bool:
    return view.wanted is not False


def _left_out_reason(view: WorkerView, decision: RestartDecision, moves: Collection[Move]) -> str:
    targets = sorted({move.target for move in moves if move.target is not None})
    moves_text = (
        f"its tasks were reassigned to {', '.join(targets)}"
        if targets
        else "its tasks were returned to the queue"
    )
    if not view.may_restart:
        why = "configured with restart: never"
    elif decision.delay_s is None:
        why = view.policy.limit_text
    else:
        return moves_text
    return f"{why}; {moves_text}" if moves else why
