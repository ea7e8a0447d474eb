"""Pure functions that plan a recovery: which workers stop, where their tasks go, and when they restart.

The *guard* is ProcGuard's process supervisor, and a *task* is a unit of work that it assigns to a worker. A
recovery is a sequence of *steps*, such as stopping the workers. They are unrelated to training steps.

The guard saves each recovery's progress in a *journal*. After a crash, the next guard repeats the unfinished
step, so every step must be safe to repeat.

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
class Journal:
    """A recovery's plan and progress."""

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

    journal: Journal
    moves: tuple[Move, ...]
    start_times: Mapping[str, float]
    """When to start each worker, in monotonic seconds."""
    restarts: Mapping[str, RestartHistory]
    left_out: Mapping[str, str]
    exhausted: frozenset[str]
    """The workers that stay stopped and have reached their restart limit."""


def new_journal(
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
) -> Journal:
    """Return the journal of a new recovery. Set ``finished`` if the workers in ``failed`` exited cleanly."""
    steps = [Step.STOP, Step.RESTART]
    steps = [Step.CHECKPOINT, *steps] if with_checkpoint else steps
    steps += [Step.READY] if wait_until_ready else []
    steps += [Step.RESUME] if with_checkpoint else []
    empty = Journal(number, (), (), tuple(steps), 0, 1, started_at, rules.stop_all, rules.reassign)
    return with_failures(replace(empty, context=context, finished=finished), failed, views, table)


def with_failures(
    journal: Journal, failed: Iterable[str], views: Mapping[str, WorkerView], table: TaskTable
) -> Journal:
    """Return the journal with these failures added. Call it only while ``restarts_decided`` is False.

    Workers that will receive a failed worker's tasks are stopped too, because tasks are passed at startup.
    """
    assert not journal.restarts_decided, "a later failure belongs to the next recovery"
    all_failed = tuple(dict.fromkeys([*journal.failed, *failed]))
    stop = set(all_failed) | set(journal.stop)
    healthy = {worker_id for worker_id, view in views.items() if view.should_run} - set(all_failed)
    if journal.stop_all:
        stop |= healthy
    elif journal.reassign:
        takers = {w for w in healthy if views[w].takes_tasks and views[w].can_move_tasks}
        losers = [w for w in all_failed if w not in views or views[w].can_move_tasks]
        stop |= {move.target for move in plan_moves(table, losers, takers) if move.target is not None}
    return replace(journal, failed=all_failed, stop=tuple(sorted(stop)))


def rewind_to_stop_step(
    journal: Journal, failed: Collection[str], views: Mapping[str, WorkerView], table: TaskTable
) -> Journal:
    """Rewind the journal to the stop step, to include workers that failed after that step."""
    counted = tuple([worker_id for worker_id in journal.failed if worker_id not in failed])
    back = replace(journal, at=journal.steps.index(Step.STOP), counted=counted)
    return with_failures(back, failed, views, table)


def decide_restarts(
    journal: Journal,
    views: Mapping[str, WorkerView],
    table: TaskTable,
    now: float,
    jitter: Callable[[], float],
    unkillable: Collection[str] = (),
) -> Decision:
    """Decide restarts and task moves after the workers in ``journal.stop`` have exited.

    Workers in ``unkillable`` are not restarted.
    """
    failed = [w for w in journal.failed if w in views and w not in journal.counted and w not in unkillable]
    decisions = {w: decide_restart(views[w].restarts, views[w].policy, now, jitter()) for w in failed}
    restartable = {
        w
        for w in failed
        if decisions[w].delay_s is not None and views[w].may_restart and _is_wanted(views[w])
    }
    others = set(journal.stop) - set(failed) - set(unkillable)
    healthy = {w for w in others if w in views and views[w].should_run}
    takers = {w for w in healthy if views[w].takes_tasks and views[w].can_move_tasks}
    moves: tuple[Move, ...] = ()
    if journal.reassign:
        losers = {w for w in failed if views[w].can_move_tasks}
        restartable_takers = {w for w in restartable & losers if views[w].takes_tasks}
        lose, gain = (losers, takers) if takers else (losers - restartable, restartable_takers)
        moves = plan_moves(table, lose, gain)
    losers = {move.source for move in moves}
    left_out = {w: "it could not be killed" for w in unkillable if w in journal.failed}
    left_out |= {
        w: _left_out_reason(views[w], decisions[w], [m for m in moves if m.source == w])
        for w in failed
        if (w not in restartable or w in losers) and _is_wanted(views[w])
    }
    limited = {w for w, decision in decisions.items() if decision.delay_s is None and views[w].may_restart}
    exhausted = frozenset(limited & left_out.keys())
    start_times = {w: max(now, views[w].start_due or now) for w in healthy}
    restarts = {}
    for worker_id, decision in decisions.items():
        if decision.delay_s is None:
            restarts[worker_id] = decision.restarts
        elif worker_id in restartable - losers:
            restarts[worker_id] = decision.restarts
            start_times[worker_id] = now + decision.delay_s
    stuck = [] if journal.reassign and takers else sorted(exhausted)
    return Decision(
        journal=replace(
            journal,
            at=journal.steps.index(Step.RESTART),
            moves=(*journal.moves, *moves),
            start=tuple(sorted(start_times)),
            left_out=tuple(sorted({**dict(journal.left_out), **left_out}.items())),
            counted=journal.failed,
            hopeless=f"{stuck[0]} {left_out[stuck[0]]}" if stuck and journal.stop_all else "",
        ),
        moves=moves,
        start_times=start_times,
        restarts=restarts,
        left_out=left_out,
        exhausted=exhausted,
    )


def next_step(journal: Journal) -> Journal:
    return replace(journal, at=journal.at + 1)


def next_attempt(journal: Journal, trouble: str, *, from_stop_step: bool) -> Journal:
    """Return the journal for a retry after an error. ``trouble`` is the error message."""
    at = journal.steps.index(Step.STOP) if from_stop_step else journal.at
    return replace(journal, attempt=journal.attempt + 1, trouble=trouble, at=at)


def start_order(starting: Collection[str], depends_on: Mapping[str, Collection[str]]) -> list[list[str]]:
    """Sort the workers topologically into groups, each of which depends only on earlier groups.

    Indirect dependencies count: if A depends on B and B on C, then C starts before A even if B is not
    starting. Config validation rejects cycles, but if one occurs, its workers start together.
    """
    needs = {worker_id: all_dependencies(worker_id, depends_on) for worker_id in sorted(starting)}
    groups: list[list[str]] = []
    while needs:
        group = [w for w, needed in needs.items() if not needed & needs.keys()] or list(needs)
        groups.append(group)
        needs = {w: needed for w, needed in needs.items() if w not in group}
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
        exits[worker_id] = timeouts_s[worker_id] + max((exits[w] for w in dependents[worker_id]), default=0)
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
