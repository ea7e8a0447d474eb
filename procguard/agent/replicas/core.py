"""The launcher's state machine: decides which replica groups run on this node, and the node's exit code.

The *launcher* is ``procguard-run --replicas``. It runs one *agent* per replica group, and each agent runs
that group's workers. This module performs no I/O.

The launcher reports the state of its groups to the lighthouse (the quorum server). The lighthouse replies
with the *job record*, which holds the job's progress and whether it has ended. If the lighthouse is
unreachable, the launcher falls back on the last record that it received.

A job can appear to have ended and then continue, for example if one replica leaves early or the script has
several training phases. A group that stops because the job appears to have ended is therefore *parked*. The
launcher restarts a parked group if the job continues.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf
from typing import NamedTuple

from procguard.agent.narration.wording import counted
from procguard.agent.replicas.budget import RestartBudget
from procguard.exit_codes import (
    DO_NOT_RETRY,
    DONE,
    FAILED,
    LOST_PEERS,
    SIGNAL_BASE,
    STOPPED,
    UNFIT_NODE,
    USAGE,
)
from procguard.lighthouse.outcome.launchers import is_idle_restart
from procguard.lighthouse.outcome.record import STOPS, JobRecord
from procguard.system.deadlines import SuspensionDetector
from procguard.wire.outcome_messages import (
    Departure,
    GroupReport,
    JobOutcome,
    LaunchReport,
    LaunchStatus,
    OutcomeView,
)

SINGLE_NODE_TIMEOUT_S, MULTI_NODE_TIMEOUT_S = 5.0, 60.0
"""How long to wait for a lighthouse reply before determining the job's outcome locally.

Multi-node jobs wait longer, because only the lighthouse knows the state of the other nodes.
"""
LATE_EXIT_S = 10.0
"""Log the replicas that are still running this long after the job has finished."""
_FINAL_EXIT_CODES = (DONE, USAGE, DO_NOT_RETRY, UNFIT_NODE)
"""Exit codes after which an agent is not restarted."""


class Settings(NamedTuple):
    job_id: str
    launch_id: str
    replicas: int
    groups: Sequence[str]
    nodes: int = 1
    node_rank: int = 0
    has_per_node_launch_id: bool = False
    """Whether each node had to generate its own ``launch_id``, because no shared ID was provided.

    In that case, the lighthouse cannot tell whether a new node is joining the last run or starting another.
    """
    hosts_lighthouse: bool = False
    max_restarts: int = 3
    reset_on_progress: bool = True
    """Whether each committed step resets the count toward ``max_restarts``."""
    stop_timeout_s: float = 35.0
    quorum_timeout_s: float = 600.0
    has_one_writer: bool = False
    """Whether only the first replica that finishes saves the script's results, as with ``--auto-prepare``."""


class AgentStatus(NamedTuple):
    """The latest status that an agent and its workers have reported to the launcher."""

    attempt: int = 0
    """The number of the agent's current attempt to run its workers, counted from 1."""
    step: int | None = None
    """The latest training step since the workers last started."""
    has_final_result: bool = False
    """Whether the agent is exiting and must not be restarted, such as after success."""
    departure: Departure | None = None
    has_trainer: bool = False
    """Whether ``--auto-prepare`` has found a trainer, which may only evaluate and never join."""


@dataclass(frozen=True, slots=True)
class StartAgent:
    group: str


@dataclass(frozen=True, slots=True)
class StopAgent:
    """Stop a group without letting it save a checkpoint."""

    group: str
    force: bool = False


class Topic(Enum):
    """Decides how the console presents a ``Log``."""

    EVENT = auto()
    DETAIL = auto()
    """Another line of the console states this already."""
    RESULT = auto()
    """A part of the last line."""
    AGENT_RESTART = auto()
    ABANDONED = auto()
    """A group has exited early and is not restarted."""


@dataclass(frozen=True, slots=True)
class Log:
    text: str
    topic: Topic = Topic.EVENT
    group: str = ""
    exit_text: str = ""
    step: int | None = None


@dataclass(frozen=True, slots=True)
class Exit:
    code: int


Effect = StartAgent | StopAgent | Log | Exit


class _State(Enum):
    PENDING = auto()
    RUNNING = auto()
    STOPPING = auto()
    EXITED = auto()
    """The agent has exited, and the launcher has not yet decided whether to restart it."""
    PARKED = auto()
    DONE = auto()
    """The agent is not running and will not be restarted. This does not imply success."""


@dataclass
class _Group:
    budget: RestartBudget
    state: _State = _State.PENDING
    status: AgentStatus = field(default_factory=AgentStatus)
    starts: int = 0
    exit_code: int = 0
    exit_text: str = ""
    was_stopped: bool = False
    kill_at: float = inf


class Supervision:
    """The state machine. Feed it events, send ``report()`` to the lighthouse, and call ``step``."""

    def __init__(self, settings: Settings, now: float) -> None:
        self._settings = settings
        self._groups = {
            name: _Group(RestartBudget(settings.max_restarts, reset_on_progress=settings.reset_on_progress))
            for name in settings.groups
        }
        self._serial = 1
        self._status: LaunchStatus | None = None
        self._last_known: LaunchStatus | None = None
        """The last lighthouse reply that included a job record."""
        self._received_at = now
        self._suspensions = SuspensionDetector(now)
        self._is_legacy_lighthouse = False
        self._signal: int | None = None
        self._lost_steps_at_start = self._lost_steps_logged = 0
        self._log_late_at: float | None = None
        self._has_logged_unjoined = self._prepared_nothing = False
        self.hosts_lighthouse = settings.hosts_lighthouse
        self.has_successor = False
        """Whether another node would host the lighthouse, and a spare could take this node's place."""
        self.forbids_restarts = False
        """Whether the agents are forbidden to restart failed workers, because the job has ended.

        If training has finished, restarts are allowed until a replica exits successfully.
        """

    def observe(self, name: str, status: AgentStatus) -> None:
        group = self._groups[name]
        if group.state in (_State.RUNNING, _State.STOPPING):
            self._serial += status.departure != group.status.departure
            group.status = status
            if status.step is not None:
                group.budget.record_progress()

    def agent_exited(self, name: str, exit_code: int, text: str) -> None:
        """Call this after passing the agent's last status to ``observe``. Negative codes are signals."""
        group = self._groups[name]
        group.was_stopped, group.state = group.state is _State.STOPPING, _State.EXITED
        group.exit_code, group.exit_text = exit_code if exit_code >= 0 else SIGNAL_BASE - exit_code, text
        self._serial += 1

    def signaled(self, number: int) -> None:
        """Record a stop signal. The caller must forward it to the agents."""
        self._signal = self._signal or number

    def receive(self, status: LaunchStatus, now: float) -> None:
        self._received_at, self._is_legacy_lighthouse = now, False
        if self._status is not None and (status.epoch, status.serial) < self._status[:2]:
            return
        self._status = status
        if status.record is not None:
            if self._last_known is None:
                self._lost_steps_at_start = self._lost_steps_logged = status.record.lost_steps
            self._last_known = status

    def inherit(self, outcome: OutcomeView) -> None:
        """Adopt the final outcome that an exited lighthouse has left behind, to report it to the next one."""
        if outcome.is_final and (known := self._last_known) is not None:
            self._last_known = known._replace(record=outcome)

    def mark_lighthouse_legacy(self) -> None:
        """Record that the lighthouse is too old to support job records."""
        self._is_legacy_lighthouse = True

    def report(self) -> LaunchReport:
        settings, known = self._settings, self._last_known
        return LaunchReport(
            settings.job_id,
            settings.launch_id,
            self._serial,
            settings.replicas,
            settings.node_rank,
            settings.has_per_node_launch_id,
            tuple([self._report(name, group) for name, group in self._groups.items()]),
            known.epoch if known else 0,
            known.record if known else None,
        )

    @property
    def outcome(self) -> OutcomeView:
        """The last job record that the lighthouse sent."""
        return (self._last_known.record if self._last_known else None) or OutcomeView()

    @property
    def has_started(self) -> bool:
        return any(group.starts for group in self._groups.values())

    def step(self, now: float) -> list[Effect]:
        """Return the effects that the caller must execute. Call this several times per second."""
        self._received_at += self._suspensions.tick(now)
        return list(self._step(now))

    def _step(self, now: float) -> Iterator[Effect]:
        status = self._current_status(now)
        view = status.record if status else None
        if view is not None:
            has_succeeded = any(each.exit_code == DONE for each in view.departures)
            self.forbids_restarts = has_succeeded if view.outcome is JobOutcome.FINISHED else view.is_final
            if view.lost_steps > self._lost_steps_logged:
                steps = counted(view.lost_steps - self._lost_steps_logged, "step")
                yield Log(f"The job lost {steps}: it {view.last_loss}")
                self._lost_steps_logged = view.lost_steps
            yield from self._log_late_groups(view, now)
            yield from self._log_unjoined_groups(view)
        serial = self._serial
        for name, group in self._groups.items():
            yield from self._step_group(name, group, status, now)
        is_idle = all(group.state in (_State.DONE, _State.PARKED) for group in self._groups.values())
        # Do not exit in the same call that changed a group's state: the lighthouse must be notified first.
        if is_idle and serial == self._serial:
            if self._signal is not None:
                yield from self._exit(SIGNAL_BASE + self._signal, view)
            elif (code := self._exit_code(status)) is not None and not self._is_awaiting_ack(view, now):
                yield from self._exit(code, view)

    def _log_late_groups(self, view: OutcomeView, now: float) -> Iterator[Effect]:
        if view.outcome is not JobOutcome.FINISHED:
            self._log_late_at = None
        elif self._log_late_at is None:
            self._log_late_at = now + LATE_EXIT_S
        elif now >= self._log_late_at:
            self._log_late_at = inf
            if names := [name for name, group in self._groups.items() if group.state is _State.RUNNING]:
                yield Log(
                    f"The job finished at step {view.step}. Waiting for replicas to exit: {', '.join(names)}"
                )

    def _log_unjoined_groups(self, view: OutcomeView) -> Iterator[Effect]:
        """Warn once if a group ran to its end without joining. Only a trainer's departure has an attempt."""
        if self._has_logged_unjoined or self._settings.replicas == 1:
            return
        for each in view.departures:
            group = self._groups.get(each.group)
            if group is None or each.attempt or each.exit_code != DONE or group.status.departure:
                continue
            if group.starts == 1 and group.status.attempt <= 1:
                self._has_logged_unjoined = True
                self._prepared_nothing = self._settings.has_one_writer and not group.status.has_trainer
                fix = "Add --auto-prepare for a Transformers or Lightning script, or call"
                if self._prepared_nothing:
                    fix = "The job fails, because --auto-prepare found no Trainer to prepare. Call"
                yield Log(
                    f"Replica {each.group} exited without joining the job, so it ran as an independent copy. "
                    f"{fix} prepare() in a training loop"
                )
                return

    def _current_status(self, now: float) -> LaunchStatus | None:
        """Return the lighthouse's reply to the latest report, or None while the reply is pending.

        Computes the status locally if the lighthouse has timed out or does not support job records.
        """
        limit_s = SINGLE_NODE_TIMEOUT_S if self._settings.nodes == 1 else MULTI_NODE_TIMEOUT_S
        if not self._is_legacy_lighthouse and now - self._received_at < limit_s:
            return self._status if self._status and self._status.serial == self._serial else None
        record, groups = JobRecord(), self.report().groups
        record.replicas = self._settings.replicas
        if self._last_known is not None and self._last_known.record is not None:
            record.restore(self._last_known.record)
        for group in groups:
            record.report(group)
        view = record.view(is_running=any(group.exit_code is None for group in groups))
        obsolete = tuple([group.group for group in groups if is_idle_restart(view, group)])
        return LaunchStatus(0, self._serial, view, obsolete)

    def _step_group(
        self, name: str, group: _Group, status: LaunchStatus | None, now: float
    ) -> Iterator[Effect]:
        view = status.record if status else None
        if group.state is _State.EXITED:
            yield from self._handle_exit(name, group, view)
        elif group.state is _State.STOPPING and now >= group.kill_at:
            group.kill_at = inf
            yield StopAgent(name, force=True)
        elif self._signal is not None:
            if group.state is _State.PENDING:
                group.state = _State.DONE
        elif group.state is _State.PENDING:
            if self._settings.nodes == 1 or self._last_known is not None or self._is_legacy_lighthouse:
                yield self._start(name, group)
        elif group.state is _State.RUNNING and status is not None and name in status.obsolete:
            group.state, group.kill_at = _State.STOPPING, now + self._settings.stop_timeout_s
            yield Log(f"Stopping replica {name}: the job has ended without it")
            yield StopAgent(name)
        elif group.state is _State.PARKED and view is not None and _should_unpark(view, group):
            yield Log(f"Restarting replica {name}: the job has continued")
            yield self._start(name, group)

    def _handle_exit(self, name: str, group: _Group, view: OutcomeView | None) -> Iterator[Effect]:
        if self._signal is not None or (group.exit_code == DONE and not group.was_stopped):
            self._set_state(group, _State.DONE)
            return
        if view is None:
            view = self._last_known.record if self._last_known else None
            if self._has_final_result(group) or group.was_stopped:
                return  # the job's outcome determines whether this exit is a failure
        if group.was_stopped or (view is not None and view.is_final) or self.forbids_restarts:
            self._set_state(group, _State.PARKED)
        elif not self._has_final_result(group) and group.budget.try_consume():
            yield Log(
                f"Restarting the agent of replica {name}: {group.exit_text}",
                Topic.AGENT_RESTART,
                name,
                group.exit_text,
                group.status.step,
            )
            yield self._start(name, group)
        else:
            self._set_state(group, _State.DONE)
            departure = group.status.departure
            has_stopped = group.exit_code == STOPPED and departure is not None and departure.reason in STOPS
            how = "was stopped on request" if has_stopped else f"failed with exit code {group.exit_code}"
            yield Log(f"Replica {name} {how}", Topic.ABANDONED, name, how)

    def _has_final_result(self, group: _Group) -> bool:
        return group.status.has_final_result or group.exit_code in _FINAL_EXIT_CODES

    def _start(self, name: str, group: _Group) -> Effect:
        group.state, group.status, group.starts = _State.RUNNING, AgentStatus(), group.starts + 1
        group.exit_code, group.was_stopped = DONE, False
        self._serial += 1
        return StartAgent(name)

    def _set_state(self, group: _Group, state: _State) -> None:
        group.state = state
        self._serial += 1

    def _report(self, name: str, group: _Group) -> GroupReport:
        status, has_ended = group.status, group.state in (_State.DONE, _State.PARKED) and group.starts > 0
        is_restart = status.attempt > 1 or group.starts > 1
        return GroupReport(
            name, is_restart, status.step, status.departure, group.exit_code if has_ended else None
        )

    def _is_awaiting_ack(self, view: OutcomeView | None, now: float) -> bool:
        """Whether to delay exiting until the lighthouse acknowledges this node's final report.

        Without that report, other nodes would not know that the job has ended, and would restart training.
        """
        if self._settings.nodes == 1 or self._is_legacy_lighthouse or view is None or not view.is_final:
            return False
        is_delivered = self._status is not None and self._status.serial == self._serial
        return not is_delivered and now - self._received_at < self._settings.quorum_timeout_s

    def _exit_code(self, status: LaunchStatus | None) -> int | None:
        """Return this node's exit code, or None if the node cannot exit yet.

        The exit code may depend on other nodes. If this node hosts the lighthouse, it must also exit last.
        """
        if status is None or (view := status.record) is None:
            return None
        groups = self._groups.values()
        hands_over = self.has_successor and all(group.exit_code == UNFIT_NODE for group in groups)
        if status.other_groups_running and self.hosts_lighthouse and not hands_over:
            return None
        failure = next(
            (group.exit_code for group in groups if group.exit_code and not group.was_stopped), None
        )
        if view.outcome is JobOutcome.FINISHED:
            exit_codes = {each.exit_code for each in view.departures}
            if DONE in exit_codes or (None in exit_codes and not status.epoch):
                return FAILED if self._failed_writer(view) else DONE
            return None if status.other_groups_running else failure or FAILED
        if view.is_final:
            return STOPPED
        if failure is not None:
            return failure
        if any(group.status.departure and group.status.departure.reason in STOPS for group in groups):
            return STOPPED
        if status.other_groups_running:
            return None
        if view.outcome is JobOutcome.STOPPED:
            return STOPPED
        return FAILED if status.epoch or self._settings.nodes == 1 else LOST_PEERS

    def _failed_writer(self, view: OutcomeView) -> str:
        first = min(view.departures, key=lambda each: each.group, default=None)
        return first.group if self._settings.has_one_writer and first and first.exit_code else ""

    def _exit(self, code: int, view: OutcomeView | None) -> Iterator[Effect]:
        view = view or self.outcome
        if self._prepared_nothing and code == DONE:
            code = USAGE
        elif view.outcome is JobOutcome.FINISHED:
            failed = sum(group.exit_code != DONE for group in self._groups.values())
            if (writer := self._failed_writer(view)) and self._signal is None:
                yield Log(
                    f"Training finished at step {view.step}, but replica {writer}, which saves the results, "
                    "failed afterward. Run the command again to save them from the last checkpoint",
                    Topic.RESULT,
                )
            elif code != DONE and self._signal is None:
                yield Log(
                    f"Training finished at step {view.step}, but no replica exited successfully afterward",
                    Topic.RESULT,
                )
            elif failed and self._signal is None:
                yield Log(
                    f"The job finished, but {failed} of the replicas on this node failed or were stopped",
                    Topic.DETAIL,
                )
        elif view.outcome is JobOutcome.RUNNING and self._signal is None:
            yield Log(f"Other nodes were still running at step {view.step}", Topic.RESULT)
        elif view.outcome is JobOutcome.RUNNING and self._settings.nodes > 1:
            yield Log(f"This node was stopped on request at step {view.step}", Topic.DETAIL)
        elif view.step:
            how = "was stopped on request" if code == STOPPED or self._signal else "failed"
            yield Log(f"The job {how} at step {view.step}, before it finished", Topic.DETAIL)
        if lost := view.lost_steps - self._lost_steps_at_start:
            yield Log(f"The job lost {counted(lost, 'step')} in total", Topic.RESULT)
        yield Exit(code)


def _should_unpark(view: OutcomeView, group: _Group) -> bool:
    if view.is_final or view.outcome is JobOutcome.FINISHED:
        return False
    return view.outcome is JobOutcome.RUNNING or group.was_stopped
