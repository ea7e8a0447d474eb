"""Plans a recovery without I/O: which workers stop, where their tasks go, and when they restart.

A **task** is a unit of work that is assigned to a worker. A **step** is one stage of a recovery, such as
stopping the workers, and not a training step.

Each recovery has a **journal** of its failures and its next step. A step's completion and its decisions are
saved in one write, so after a guard crash the step is either pending or fully recorded. A step may begin
twice but completes only once. That is safe because stops and starts are idempotent, and tasks move in the
write that completes the step.

A task never runs on two workers, because every worker that loses or gains it has exited before the move.
None of these workers starts until the move is saved. If another worker fails before the move is saved, the
running recovery handles that failure too. A failure after that point begins the next recovery.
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

LIVING = frozenset(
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
    """Wait until the communication adapter reports that the workers are ready."""
    RESUME = "resume"
    """Notify the checkpoint adapter of the restarted workers."""


class Rules(NamedTuple):
    """The user's recovery policy."""

    stop_all: bool = True
    """Whether a recovery also stops all healthy workers."""
    reassign: bool = False
    """Whether a failed worker's tasks move to other workers."""


class WorkerView(NamedTuple):
    """The facts about a worker that planning needs."""

    state: WorkerState
    wanted: bool | None = None
    """True if the worker should run, and False if an operator stopped it. If None, ``state`` decides."""
    out: bool = False
    """Whether an earlier recovery left the worker stopped, so that only an operator can start it."""
    takes_tasks: bool = True
    """Whether the worker may receive other workers' tasks."""
    may_restart: bool = True
    """False if the worker is configured with ``restart: never``."""
    runs_always: bool = False
    """Whether the worker restarts even after a clean exit."""
    policy: RestartPolicy = RestartPolicy()
    restarts: RestartHistory = RestartHistory()
    start_due: float | None = None
    """The time of a pending start, in monotonic seconds."""
    failed_permanently: bool = False
    """Whether a recovery left the worker stopped for a reason other than a successful exit."""

    @property
    def living(self) -> bool:
        return self.state in LIVING

    @property
    def can_move_tasks(self) -> bool:
        """Whether the worker may lose or gain tasks.

        False for an unreachable worker, because it could still be processing its tasks.
        """
        return self.state is not WorkerState.UNREACHABLE

    @property
    def to_run(self) -> bool:
        """Whether the worker is running or should be."""
        if self.wanted is False or self.out:
            return False
        waits = self.state is WorkerState.WAITING
        is_done = self.state is WorkerState.FINISHED and not self.runs_always
        return self.living or waits or (self.wanted is True and not is_done)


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
    """The workers whose failure is already in their restart history. Later attempts do not add it again."""
    trouble: str = ""
    """Why the last attempt failed."""
    hopeless: str = ""
    """If not empty, the reason why the recovery must be abandoned."""
    context: Mapping[str, Any] | None = None
    """A description of the workers when the recovery began, for diagnostics."""
    finished: bool = False
    """Whether the workers in ``failed`` exited cleanly and only need a restart.

    Failures cannot be added to such a recovery.
    """

    @property
    def step(self) -> Step | None:
        return self.steps[self.at] if self.at < len(self.steps) else None

    @property
    def restarts_decided(self) -> bool:
        """Whether the restarts have been decided, after which no failure can be added."""
        return self.at > self.steps.index(Step.STOP)


class Decision(NamedTuple):
    """The decisions that follow the stop step. They are saved atomically."""

    journal: Journal
    moves: tuple[Move, ...]
    due: Mapping[str, float]
    """The start time of each restarting worker, in monotonic seconds."""
    restarts: Mapping[str, RestartHistory]
    left_out: Mapping[str, str]
    exhausted: frozenset[str]
    """The workers that stay stopped and have reached their restart limit."""


def new_journal(
    number: int,
    failed: Iterable[str],
    views: Mapping[str, WorkerView],
    table: TaskTable,
    rules: Rules,
    *,
    started_at: float = 0.0,
    saves: bool = False,
    ready: bool = False,
    context: Mapping[str, Any] | None = None,
    finished: bool = False,
) -> Journal:
    """Return the journal of a new recovery.

    Args:
        saves: whether to include the steps that call a checkpoint adapter.
        ready: whether to wait until the communication adapter reports that the workers are ready.
        finished: the workers in ``failed`` exited cleanly.
    """
    steps = [Step.STOP, Step.RESTART]
    steps = [Step.CHECKPOINT, *steps] if saves else steps
    steps += [Step.READY] if ready else []
    steps += [Step.RESUME] if saves else []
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
    healthy = {worker_id for worker_id, view in views.items() if view.to_run} - set(all_failed)
    if journal.stop_all:
        stop |= healthy
    elif journal.reassign:
        takers = {w for w in healthy if views[w].takes_tasks and views[w].can_move_tasks}
        losers = [w for w in all_failed if w not in views or views[w].can_move_tasks]
        stop |= {move.target for move in plan_moves(table, losers, takers) if move.target is not None}
    return replace(journal, failed=all_failed, stop=tuple(sorted(stop)))


def back_to_stop(
    journal: Journal, failed: Collection[str], views: Mapping[str, WorkerView], table: TaskTable
) -> Journal:
    """Return the journal rewound to the stop step, when workers fail after the restarts were decided."""
    counted = tuple([worker_id for worker_id in journal.failed if worker_id not in failed])
    back = replace(journal, at=journal.steps.index(Step.STOP), counted=counted)
    return with_failures(back, failed, views, table)


def decide_restarts(
    journal: Journal,
    views: Mapping[str, WorkerView],
    table: TaskTable,
    now: float,
    chance: Callable[[], float],
    unkillable: Collection[str] = (),
) -> Decision:
    """Decide restarts and task moves after the workers in ``journal.stop`` have exited.

    ``chance`` returns a random number for backoff jitter. Workers in ``unkillable`` are not restarted.
    """
    failed = [w for w in journal.failed if w in views and w not in journal.counted and w not in unkillable]
    decisions = {w: decide_restart(views[w].restarts, views[w].policy, now, chance()) for w in failed}
    restartable = {
        w
        for w in failed
        if decisions[w].delay_s is not None and views[w].may_restart and _is_wanted(views[w])
    }
    others = set(journal.stop) - set(failed) - set(unkillable)
    healthy = {w for w in others if w in views and views[w].to_run}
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
    due = {w: max(now, views[w].start_due or now) for w in healthy}
    restarts = {}
    for worker_id, decision in decisions.items():
        if decision.delay_s is None:
            restarts[worker_id] = decision.restarts
        elif worker_id in restartable - losers:
            restarts[worker_id], due[worker_id] = decision.restarts, now + decision.delay_s
    stuck = [] if journal.reassign and takers else sorted(exhausted)
    return Decision(
        journal=replace(
            journal,
            at=journal.steps.index(Step.RESTART),
            moves=(*journal.moves, *moves),
            start=tuple(sorted(due)),
            left_out=tuple(sorted({**dict(journal.left_out), **left_out}.items())),
            counted=journal.failed,
            hopeless=f"{stuck[0]} {left_out[stuck[0]]}" if stuck and journal.stop_all else "",
        ),
        moves=moves,
        due=due,
        restarts=restarts,
        left_out=left_out,
        exhausted=exhausted,
    )


def next_step(journal: Journal) -> Journal:
    """Return the journal advanced to the next step."""
    return replace(journal, at=journal.at + 1)


def next_attempt(journal: Journal, trouble: str, *, from_stop_step: bool) -> Journal:
    """Return the journal for the next attempt, which resumes at the current step or at the stop step."""
    at = journal.steps.index(Step.STOP) if from_stop_step else journal.at
    return replace(journal, attempt=journal.attempt + 1, trouble=trouble, at=at)


def start_order(starting: Collection[str], depends_on: Mapping[str, Collection[str]]) -> list[list[str]]:
    """Group the starting workers so that each group depends only on earlier groups.

    Dependencies are transitive: given a -> b -> c, where only a and c start, c starts first. Workers in a
    cycle, which the configuration rejects, start together.
    """
    needs = {worker_id: all_dependencies(worker_id, depends_on) for worker_id in sorted(starting)}
    groups: list[list[str]] = []
    while needs:
        group = [w for w, needed in needs.items() if not needed & needs.keys()] or list(needs)
        groups.append(group)
        needs = {w: needed for w, needed in needs.items() if w not in group}
    return groups


def stop_order(stopping: Collection[str], depends_on: Mapping[str, Collection[str]]) -> dict[str, set[str]]:
    """Return, for each worker, the other stopping workers that must exit before it is signaled.

    Workers in a cycle, which the configuration rejects, do not wait for each other.
    """
    needs = {worker_id: all_dependencies(worker_id, depends_on) for worker_id in stopping}
    dependents: dict[str, set[str]] = {worker_id: set() for worker_id in stopping}
    for worker_id, needed in needs.items():
        for name in needed & needs.keys():
            if worker_id not in needs[name]:
                dependents[name].add(worker_id)
    return dependents


def longest_stop(timeouts_s: Mapping[str, float], depends_on: Mapping[str, Collection[str]]) -> float:
    """Return how long a stop in dependency order can take, given each worker's ``stop_timeout``."""
    dependents = stop_order(timeouts_s, depends_on)
    exits: dict[str, float] = {}
    for worker_id in sorted(dependents, key=lambda name: len(dependents[name])):  # dependents sort first
        exits[worker_id] = timeouts_s[worker_id] + max((exits[w] for w in dependents[worker_id]), default=0)
    return max(exits.values(), default=0)


def all_dependencies(worker_id: str, depends_on: Mapping[str, Collection[str]]) -> set[str]:
    """Return the direct and indirect dependencies of a worker."""
    reached: set[str] = set()
    ahead = list(depends_on.get(worker_id, ()))
    while ahead:
        needed = ahead.pop()
        if needed not in reached:
            reached.add(needed)
            ahead += depends_on.get(needed, ())
    return reached


def _is_wanted(view: WorkerView) -> bool:
    """Return True unless an operator has stopped the worker."""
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
