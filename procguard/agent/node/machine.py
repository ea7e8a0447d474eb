"""Decides which replica groups run on this node, and the node's exit code. Does no I/O.

``NodeLoop`` sends ``report()`` to the lighthouse, passes the reply to ``receive``, and calls ``step``. The
reply's ``record`` is a *view* of the whole job: its outcome, and a *departure* for each group that has left.
In a job of two nodes with one replica each, node 1 sees:

1. The first reply shows that the job is running, so it starts its group's *agent*. That thread restarts
   failed workers itself. This machine restarts only a failed agent (``_handle_exit``).
2. Training completes. The outcome is ``FINISHED``, and *final*: restarted replicas must not train.
3. Its own agent exits with 0, but the *main process* on node 0 is still saving the model (``awaits_main``).
4. That process exits with 0 (``has_succeeded``). Only now does node 1 exit with 0 too (``_exit_code``).

An outcome can be taken back, for example if one replica has left early or the script has several training
phases. A group that stops because the job appears to have ended is therefore only *on hold*.

If the lighthouse stops replying, the node computes the view from the last one and from its own groups.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf
from typing import NamedTuple

from procguard.agent.discovery.hosting import Hosting
from procguard.agent.group.restart_budget import RestartBudget
from procguard.agent.plan import JobPlan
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
from procguard.lighthouse.outcome.launch import MAIN_SILENCE_S
from procguard.lighthouse.outcome.launchers import is_idle_restart
from procguard.lighthouse.outcome.record import (
    STOPS,
    JobRecord,
    awaits_main,
    deciders,
    has_succeeded,
    is_whole_job_stopped,
)
from procguard.report.console.events import Log, Topic
from procguard.report.console.wording import counted
from procguard.system.deadlines import SuspensionDetector
from procguard.wire.messages import LeaveReason
from procguard.wire.node_list_messages import Presence
from procguard.wire.outcome_messages import (
    Departure,
    GroupReport,
    JobOutcome,
    LaunchReport,
    LaunchStatus,
    OutcomeView,
)

SINGLE_NODE_TIMEOUT_S = 5.0
MULTI_NODE_TIMEOUT_S = 60.0
"""How long to wait for a lighthouse reply before determining the job's outcome locally.

Multi-node jobs wait longer, because only the lighthouse knows the state of the other nodes.
"""
LOCAL_EPOCH = 0
"""Marks a status that this node has computed, because the lighthouse is unreachable."""
AGENT_EXIT_GRACE_S = 5.0
LATE_EXIT_S = 10.0
"""Log the replicas that are still running this long after the job has finished."""
_FINAL_EXIT_CODES = (DONE, USAGE, DO_NOT_RETRY, UNFIT_NODE)
"""Exit codes after which an agent is not restarted."""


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


@dataclass(frozen=True, slots=True)
class Exit:
    code: int
    has_left: bool = False
    """Whether the job is still running on other nodes."""


Effect = StartAgent | StopAgent | Log | Exit


class _State(Enum):
    """The state of a group's agent.

    ``PENDING -> RUNNING [-> STOPPING] -> EXITED``, and then ``RUNNING``, ``ON_HOLD`` or ``DONE``.
    """

    PENDING = auto()
    RUNNING = auto()
    STOPPING = auto()
    """The group is *obsolete*: it was restarted, but the job has ended without it."""
    EXITED = auto()
    """The agent has exited, and the launcher has not yet decided whether to restart it."""
    ON_HOLD = auto()
    """The agent restarts if the job continues."""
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
    """Whether this machine has stopped the agent as obsolete, so that its exit code is not a failure."""
    kill_at: float = inf
    finish: Departure | None = None
    """The departure with which the group completed training, until it exits successfully."""


class _JobNews:
    """Logs what the lighthouse reports about the job, each fact once."""

    def __init__(self) -> None:
        self.lost_steps_at_start = 0
        self._lost_steps_logged = 0
        self._remarks: tuple[str, ...] = ()
        self._log_late_at: float | None = None

    def begin(self, first: OutcomeView) -> None:
        self.lost_steps_at_start = first.lost_steps
        self._lost_steps_logged = first.lost_steps

    def lost_steps(self, view: OutcomeView) -> Iterator[Log]:
        if view.lost_steps > self._lost_steps_logged:
            steps = counted(view.lost_steps - self._lost_steps_logged, "step")
            yield Log(f"The job lost {steps}: it {view.last_loss}")
            self._lost_steps_logged = view.lost_steps

    def late_groups(self, view: OutcomeView, groups: dict[str, _Group], now: float) -> Iterator[Log]:
        if view.outcome is not JobOutcome.FINISHED:
            self._log_late_at = None
        elif self._log_late_at is None:
            self._log_late_at = now + LATE_EXIT_S
        elif now >= self._log_late_at:
            self._log_late_at = inf
            if names := [name for name, group in groups.items() if group.state is _State.RUNNING]:
                yield Log(
                    f"The job finished at step {view.step}. Waiting for replicas to exit: {', '.join(names)}"
                )

    def remarks(self, remarks: tuple[str, ...]) -> Iterator[Log]:
        yield from (Log(text) for text in remarks if text not in self._remarks)
        self._remarks = remarks


class NodeMachine:
    """One node's state machine. Feed it events, send ``report()`` to the lighthouse, and call ``step``."""

    def __init__(self, plan: JobPlan, groups: Sequence[str], now: float) -> None:
        self._plan = plan
        self._groups = {
            name: _Group(RestartBudget(plan.max_restarts, reset_on_progress=plan.resets_restarts))
            for name in groups
        }
        self.stop_timeout_s = plan.shutdown_timeout + AGENT_EXIT_GRACE_S
        self._serial = 1
        """Counts changes to the groups. The lighthouse echoes it, which shows if a reply is current."""
        self._status: LaunchStatus | None = None
        """The latest reply. It has no view while the lighthouse cannot tell which launch this node is in."""
        self._status_with_view: LaunchStatus | None = None
        self._received_at = now
        self._suspensions = SuspensionDetector(now)
        self._signal: int | None = None
        self._news = _JobNews()
        self._has_logged_unjoined = False
        self._prepared_nothing = False
        # ``NodeLoop`` sets the next four public attributes.
        self.has_forwarded_signal = False
        """Whether the workers were sent a signal such as SIGUSR1, with which a scheduler may stop them."""
        self.hosts_lighthouse = False
        self.awaits_recorded_success = False
        """Whether the lighthouse's host has yet to record a success in the checkpoint directory."""
        self._succeeded_at = inf
        self.has_successor = False
        """Whether another node would host the lighthouse, and a spare could take this node's place."""
        self.forbids_restarts = False
        """Whether the agents are forbidden to restart failed workers, because the job has ended.

        If training has finished, restarts are allowed until the main process exits successfully.
        """

    def observe(self, name: str, status: AgentStatus) -> None:
        group = self._groups[name]
        if group.state in (_State.RUNNING, _State.STOPPING):
            if status.departure != group.status.departure:
                self._serial += 1
            group.status = status
            if status.step is not None:
                group.budget.record_progress()
            has_finished = status.departure is not None and status.departure.reason is LeaveReason.FINISHED
            # A group that is being stopped has missed the end of training, so the job does not depend on it.
            if has_finished and group.state is _State.RUNNING:
                group.finish = status.departure

    def agent_exited(self, name: str, exit_code: int, text: str) -> None:
        """Record an agent's exit. Pass its last status to ``observe`` first."""
        group = self._groups[name]
        group.was_stopped = group.state is _State.STOPPING
        group.state = _State.EXITED
        group.exit_code = exit_code
        group.exit_text = text
        if exit_code == DONE:
            group.finish = None
        self._serial += 1

    def signaled(self, number: int) -> None:
        """Record a stop signal. The caller must forward it to the agents."""
        self._signal = self._signal or number

    def receive(self, status: LaunchStatus, now: float) -> None:
        self._received_at = now
        previous = self._status
        if previous is not None and (status.epoch, status.serial) < (previous.epoch, previous.serial):
            return
        self._status = status
        if status.record is not None:
            if self._status_with_view is None:
                self._news.begin(status.record)
            self._status_with_view = status

    def inherit(self, outcome: OutcomeView) -> None:
        """Adopt the final outcome that an exited lighthouse has left behind, to report it to the next one."""
        # An outcome that still waits for the main process must not replace a known success.
        is_older = awaits_main(outcome) and has_succeeded(self.outcome.departures)
        if outcome.is_final and not is_older and (known := self._status_with_view) is not None:
            self._status_with_view = known._replace(record=outcome)

    def report(self) -> LaunchReport:
        plan = self._plan
        known = self._status_with_view
        return LaunchReport(
            plan.run_id,
            plan.launch_id,
            self._serial,
            plan.replicas,
            plan.node_rank or 0,
            plan.has_per_node_launch_id,
            tuple([self._report(name, group) for name, group in self._groups.items()]),
            known.epoch if known else 0,
            known.record if known else None,
        )

    @property
    def outcome(self) -> OutcomeView:
        """The last outcome that the lighthouse sent."""
        return (self._status_with_view.record if self._status_with_view else None) or OutcomeView()

    @property
    def final_step(self) -> int:
        """The highest step that the lighthouse has reported, or at which a local group has finished.

        A lighthouse that is lost near the end has not reported the steps that this node has finished.
        """
        departures = [group.status.departure for group in self._groups.values()]
        finished = [
            departure.step
            for departure in departures
            if departure and departure.reason is LeaveReason.FINISHED
        ]
        return max([self.outcome.step, *finished])

    @property
    def held_step(self) -> int:
        """The newest step of a running replica whose whole state is on this node.

        The lighthouse considers it when it assigns node ranks.
        """
        running = [group.status.step or 0 for group in self._groups.values() if group.state is _State.RUNNING]
        return max(running, default=0) if self._plan.max_nodes <= self._plan.replicas else 0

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
            has_finished = view.outcome is JobOutcome.FINISHED
            self.forbids_restarts = has_succeeded(view.departures) if has_finished else view.is_final
            yield from self._news.lost_steps(view)
            yield from self._news.late_groups(view, self._groups, now)
            yield from self._check_unjoined_groups(view)
        if self._status is not None and self._signal is None:  # the last line names a signal
            yield from self._news.remarks(self._status.remarks)
        serial = self._serial
        for name, group in self._groups.items():
            yield from self._step_group(name, group, status, now)
        is_idle = all(group.state in (_State.DONE, _State.ON_HOLD) for group in self._groups.values())
        # Do not exit in the same call that changed a group's state: the lighthouse must be notified first.
        if is_idle and serial == self._serial:
            if self._signal is not None:
                yield from self._exit(SIGNAL_BASE + self._signal, view)
            elif (code := self._exit_code(status)) is not None and not self._is_awaiting_ack(view, now):
                yield from self._exit(code, view)

    def _check_unjoined_groups(self, view: OutcomeView) -> Iterator[Effect]:
        """Warn once if a group ran to its end without joining the job.

        If ``--auto-prepare`` has found no trainer, that also fails the launch (see ``_exit``).
        """
        if self._has_logged_unjoined or self._plan.replicas == 1:
            return
        for departure in view.departures:
            group = self._groups.get(departure.group)
            # Only the departure of a trainer that has joined has an ``attempt``.
            if group is None or departure.attempt or departure.exit_code != DONE or group.status.departure:
                continue
            if group.starts == 1 and group.status.attempt <= 1:
                self._has_logged_unjoined = True
                self._prepared_nothing = self._plan.auto_prepare and not group.status.has_trainer
                fix = "Add --auto-prepare for a Transformers or Lightning script, or call"
                if self._prepared_nothing:
                    fix = "The job fails, because --auto-prepare found no Trainer to prepare. Call"
                yield Log(
                    f"Replica {departure.group} exited without joining the job, so it ran as an independent "
                    f"copy. {fix} prepare() in a training loop"
                )
                return

    def _current_status(self, now: float) -> LaunchStatus | None:
        """Return the lighthouse's reply to the latest report, or None while the reply is pending."""
        limit_s = SINGLE_NODE_TIMEOUT_S if self._plan.max_nodes == 1 else MULTI_NODE_TIMEOUT_S
        if now - self._received_at < limit_s:
            return self._status if self._status and self._status.serial == self._serial else None
        return self._local_status(now)

    def _local_status(self, now: float) -> LaunchStatus:
        """Stand in for an unreachable lighthouse, by applying its rules to what this node knows."""
        record = JobRecord()
        groups = self.report().groups
        record.replicas = self._plan.replicas
        if self._status_with_view is not None and self._status_with_view.record is not None:
            record.restore(self._status_with_view.record)
        for group in groups:
            record.report(group)
        view = record.view(is_running=any(group.exit_code is None for group in groups))
        obsolete = tuple([group.group for group in groups if is_idle_restart(view, group)])
        # Keep waiting for the main process's result while the lighthouse may still return.
        may_get_reply = self._plan.max_nodes > 1 and now - self._received_at < self._plan.quorum_timeout_s
        return LaunchStatus(
            LOCAL_EPOCH,
            self._serial,
            view,
            obsolete,
            other_groups_running=may_get_reply and awaits_main(view),
        )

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
            # With several nodes, the job may already have ended, so wait for the lighthouse's first outcome.
            if self._plan.max_nodes == 1 or self._status_with_view is not None:
                yield self._start(name, group)
        elif group.state is _State.RUNNING and status is not None and name in status.obsolete:
            group.state = _State.STOPPING
            group.kill_at = now + self.stop_timeout_s
            yield Log(f"Stopping replica {name}: the job has ended without it")
            yield StopAgent(name)
        elif group.state is _State.ON_HOLD and view is not None and _should_resume(view, group):
            yield Log(f"Restarting replica {name}: the job has continued")
            yield self._start(name, group)

    def _handle_exit(self, name: str, group: _Group, view: OutcomeView | None) -> Iterator[Effect]:
        """Restart an agent that has exited, put it on hold, or mark it as done."""
        if self._signal is not None or (group.exit_code == DONE and not group.was_stopped):
            self._set_state(group, _State.DONE)
            return
        if view is None:
            view = self._status_with_view.record if self._status_with_view else None
            if self._has_final_result(group) or group.was_stopped:
                return  # the job's outcome determines whether this exit is a failure
        if group.was_stopped or (view is not None and view.is_final) or self.forbids_restarts:
            self._set_state(group, _State.ON_HOLD)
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
        group.state = _State.RUNNING
        group.status = AgentStatus()
        group.starts += 1
        group.exit_code = DONE
        group.was_stopped = False
        self._serial += 1
        return StartAgent(name)

    def _set_state(self, group: _Group, state: _State) -> None:
        group.state = state
        self._serial += 1

    def _report(self, name: str, group: _Group) -> GroupReport:
        status = group.status
        has_ended = group.state in (_State.DONE, _State.ON_HOLD) and group.starts > 0
        is_restart = status.attempt > 1 or group.starts > 1
        exit_code = group.exit_code if has_ended else None
        is_signaled = self._signal is not None or self.has_forwarded_signal
        return GroupReport(name, is_restart, status.step, status.departure, exit_code, is_signaled)

    def _is_awaiting_ack(self, view: OutcomeView | None, now: float) -> bool:
        """Whether to delay exiting until the lighthouse acknowledges this node's final report.

        Without that report, other nodes would not know that the job has ended, and would restart training.
        A success must also be on disk, because the lighthouse may be lost before all nodes have heard.
        """
        if self._plan.max_nodes == 1 or view is None or not view.is_final:
            return False
        if view.outcome is JobOutcome.FINISHED and has_succeeded(view.departures):
            self._succeeded_at = min(self._succeeded_at, now)
            if self.awaits_recorded_success and now - self._succeeded_at < MAIN_SILENCE_S:
                return True
        is_delivered = self._status is not None and self._status.serial == self._serial
        return not is_delivered and now - self._received_at < self._plan.quorum_timeout_s

    def _exit_code(self, status: LaunchStatus | None) -> int | None:
        """Return the exit code of a node whose agents have all exited, or None if it must wait."""
        if status is None or (view := status.record) is None or self._must_keep_hosting(status):
            return None
        if view.outcome is JobOutcome.FINISHED:
            return self._code_after_training(status, view)
        if view.is_final:  # the only other final outcome is a requested stop of all replicas
            return STOPPED
        return self._code_of_unfinished_job(status, view)

    def _must_keep_hosting(self, status: LaunchStatus) -> bool:
        """The lighthouse's node exits last, unless it is faulty and another node can take over."""
        groups = self._groups.values()
        hands_over = self.has_successor and all(group.exit_code == UNFIT_NODE for group in groups)
        return status.other_groups_running and self.hosts_lighthouse and not hands_over

    def _code_after_training(self, status: LaunchStatus, view: OutcomeView) -> int | None:
        """Once training has finished, all nodes share the result of the main process."""
        if has_succeeded(view.departures) or (status.epoch == LOCAL_EPOCH and _may_assume_success(view)):
            return DONE
        if status.other_groups_running:
            return None
        return self._own_failure() or FAILED

    def _code_of_unfinished_job(self, status: LaunchStatus, view: OutcomeView) -> int | None:
        """A node that has failed or was stopped leaves now. Any other awaits the other nodes' result."""
        if (failure := self._own_failure()) is not None:
            return failure
        groups = self._groups.values()
        if any(group.status.departure and group.status.departure.reason in STOPS for group in groups):
            return STOPPED
        if status.other_groups_running:
            return None
        if view.outcome is JobOutcome.STOPPED:  # not final, because only some of the replicas were stopped
            return STOPPED
        is_result_unknown = status.epoch == LOCAL_EPOCH and self._plan.max_nodes != 1
        return LOST_PEERS if is_result_unknown else FAILED

    def _own_failure(self) -> int | None:
        groups = self._groups.values()
        return next((group.exit_code for group in groups if group.exit_code and not group.was_stopped), None)

    def _unsaved_groups(self, view: OutcomeView) -> list[str]:
        """Return this node's groups that failed after training, if the outcome names no main process.

        A lighthouse of an earlier release drops ``is_main``, so use the local departures. A trainer of an
        earlier release leaves it None. A named launch then assumes that the group had the main process.
        """
        if any(departure.is_main for departure in view.departures):
            return []
        finishes = [group.finish for group in self._groups.values() if group.finish]
        return [
            finish.group
            for finish in finishes
            if finish.step >= view.step
            and (self._plan.is_named_launch if finish.is_main is None else finish.is_main)
        ]

    def _exit(self, code: int, view: OutcomeView | None) -> Iterator[Effect]:
        """Log the job's result and exit. A success becomes a failure if the model may be unsaved.

        In a *named launch*, a scheduler has set the launch ID, and replaces nodes that fail. A replacement
        would find that launch finished and save nothing, so ``DO_NOT_RETRY`` prevents it.
        """
        view = view or self.outcome
        has_left = view.outcome is JobOutcome.RUNNING and self._plan.max_nodes > 1
        if self._prepared_nothing and code == DONE:
            code = USAGE
        elif view.outcome is JobOutcome.FINISHED:
            failed = sum(group.exit_code != DONE for group in self._groups.values())
            is_named = self._plan.is_named_launch
            if code == DONE and (unsaved := self._unsaved_groups(view)):
                yield unsaved_warning(view, unsaved, is_named_launch=is_named)
                code = DO_NOT_RETRY if is_named else FAILED
            elif code != DONE and self._signal is None:
                yield unsaved_warning(view, is_named_launch=is_named)
                if is_named and any(departure.exit_code == DONE for departure in view.departures):
                    code = DO_NOT_RETRY
            elif failed and self._signal is None:
                yield Log(
                    f"The job finished, but {failed} of the replicas on this node failed or were stopped",
                    Topic.DETAIL,
                )
        elif view.step and not has_left:
            how = "was stopped on request" if code == STOPPED or self._signal else "failed"
            yield Log(f"The job {how} at step {view.step}, before it finished", Topic.DETAIL)
        if lost := view.lost_steps - self._news.lost_steps_at_start:
            yield Log(f"The job lost {counted(lost, 'step')} in total", Topic.RESULT)
        yield Exit(code, has_left)


def unsaved_warning(view: OutcomeView, groups: Sequence[str] = (), *, is_named_launch: bool) -> Log:
    """Explain why a job that has finished training fails, and how to get its model."""
    names = ", ".join(
        groups or [departure.group for departure in deciders(view.departures) if departure.exit_code != DONE]
    )
    culprit = f"replica {names}" if names else "the main process"
    how = " with a new PROCGUARD_LAUNCH_ID" if is_named_launch else ""
    return Log(
        f"Training finished at step {view.step}, but {culprit} did not exit successfully afterward, so the "
        f"final model may not be saved. Run the command again{how} to save it from the last checkpoint",
        Topic.RESULT,
    )


def _may_assume_success(view: OutcomeView) -> bool:
    """Return whether a node that gets no more news counts a finisher that was still running as successful.

    That applies only to trainers of earlier releases, which name no main process. The *deciders*, whose exit
    codes determine success, are then all groups that have finished.
    """
    return any(
        departure.exit_code is None and not departure.is_main for departure in deciders(view.departures)
    )


def _should_resume(view: OutcomeView, group: _Group) -> bool:
    """Return whether a group that is on hold must restart, because the job has not ended after all."""
    if view.is_final or view.outcome is JobOutcome.FINISHED:
        return False
    return view.outcome is JobOutcome.RUNNING or group.was_stopped


# --- for ``launcher``, while the node runs no ``NodeMachine``


def is_spare_released(state: Hosting, now: float) -> bool:
    """Return whether a spare can stop waiting. The main process's result may only come after a takeover."""
    is_pending = state.outcome is not None and awaits_main(state.outcome)
    return state.has_job_exited(now - MAIN_SILENCE_S if is_pending else now)


def spare_exit_code(outcome: OutcomeView, *, was_signaled: bool = False) -> int | None:
    """Return the exit code of a node that had no rank when the job ended, or None if it resumes the job.

    It resumes a job whose nodes were stopped one by one, unless it has been signaled too.
    """
    if outcome.outcome is JobOutcome.FINISHED:
        return DONE if has_succeeded(outcome.departures) or _may_assume_success(outcome) else FAILED
    if outcome.outcome is JobOutcome.STOPPED:
        return STOPPED if was_signaled or is_whole_job_stopped(outcome) else None
    return FAILED


def presence_after(exit_code: int) -> Presence:
    """Return what a node tells the lighthouse as it exits, which decides whether a spare replaces it."""
    is_scripts_fault = DONE < exit_code < SIGNAL_BASE and exit_code != UNFIT_NODE
    return Presence.FAILED if is_scripts_fault else Presence.LEAVING
