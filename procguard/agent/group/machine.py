"""Decides when a group, this node's workers of one world, starts, stops and restarts. Does no I/O.

``loop`` passes *events* to ``GroupMachine.step``, and performs the *effects* that it returns. Without
replicas, each round comes with a ``Decision`` of the recovery policy. The limits on a replica's restarts are
here. In both cases, the rendezvous counts all nodes' failures toward an explicit ``--max-restarts``.

A *round* is one attempt to run the workers, beginning with a rendezvous of the nodes. If one worker fails,
all workers restart in a new round. They also restart if the round is *canceled*, which happens when a node
joins or leaves, or when another node's workers fail. Cancellation does not count as a local failure.

``messages`` defines the events and effects. A restart passes through the phases ``RUNNING``, ``STOPPING``,
``JOINING`` and perhaps ``PAUSED``. It leaves ``STOPPING`` once the workers have exited and the rendezvous has
answered whether a restart is allowed, which happens in either order.

``phase`` drives the decisions, while ``state`` is the ``WorkerState`` that torch's API shows. A warm restart
is *on trial* until its first step. The *search* looks for an earlier launch's checkpoint.

A replica has three limits. ``restart_obstacle`` predicts them, so that workers that may only be slow are not
stopped without a restart to follow. ``_charge_restart`` enforces the last two once a round has formed.

- An explicit ``--max-restarts`` (``plan.total_restarts``) counts all failures.
- Without it (``plan.resets_restarts``), ``_budget`` counts consecutive restarts that complete no step at all.
- ``--stalled-restarts`` counts consecutive restarts that reach no *new* step, such as those that resume at
  step 100 and always crash at step 105.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum, auto
from signal import SIGINT, SIGTERM

from procguard.agent.group.messages import (
    Adopted,
    AnswerRestart,
    AwaitOthers,
    Effect,
    End,
    Event,
    FailureReported,
    HandOver,
    Join,
    Joined,
    KillWorkers,
    Leave,
    Log,
    NotJoined,
    NotStarted,
    Observed,
    OthersFinished,
    Outcome,
    OutcomeKind,
    Pause,
    PauseEnded,
    Ready,
    ReportFailure,
    ResolveStop,
    RestartRequested,
    RetryCold,
    RoundCanceled,
    SearchEnded,
    ShowCancellation,
    Signaled,
    StartWorkers,
    StopResolved,
    StopWorkers,
    WorkerExited,
    WorkerHangs,
    WorkersStopped,
)
from procguard.agent.group.restart_budget import RestartBudget
from procguard.agent.plan import UNLIMITED_RESTARTS, JobPlan
from procguard.agent.spec import WorkerState
from procguard.client.rendezvous.rounds import Round
from procguard.exit_codes import DO_NOT_RETRY, UNFIT_NODE, USAGE
from procguard.process.exits import ExitKind
from procguard.system.signals import PREEMPTION_SIGNALS
from procguard.wire.rendezvous_messages import CancelKind, FailureOrigin

_KINDS_BY_SIGNAL = {"SIGKILL": CancelKind.WORKER_KILLED, "SIGTERM": CancelKind.WORKER_TERMINATED}
_KINDS_BY_SIGNAL |= {signal.name: CancelKind.WORKER_TERMINATED for signal in PREEMPTION_SIGNALS}


class Phase(Enum):
    JOINING = auto()
    """Waiting for the rendezvous to complete."""
    RUNNING = auto()
    STOPPING = auto()
    FINISHED = auto()
    """All local workers have succeeded. A failure on another node can still cause a restart."""
    ENDED = auto()
    """The terminal state, in which all events are ignored."""
    PAUSED = auto()
    """Between ``JOINING`` and ``RUNNING``: the round has formed, but its workers start later."""


class _Restart(Enum):
    """Whether the workers may restart once they have stopped."""

    ALLOWED = auto()
    DENIED = auto()
    UNDECIDED = auto()
    """Waiting for the search, or for the answer to ``ReportFailure`` or ``RetryCold``."""
    AFTER_SIGNAL = auto()
    """Some workers have got a signal. Once all have exited, ``ResolveStop`` decides."""


def _retryable_failure(event: Event) -> str:
    """Describe a failure that new processes might not have, or return an empty string.

    New processes help neither with a broken network link nor with a worker that cannot be killed.
    """
    match event:
        case WorkerExited() if event.exit.kind is not ExitKind.CLEAN and event.exit.code != DO_NOT_RETRY:
            return f"local rank {event.local_rank}: {event.exit.text}"
        case WorkerHangs(is_uninterruptible=False) if not (event.origin and event.origin.links):
            return event.why
        case RoundCanceled() if event.kind.is_worker_failure:
            return event.why
    return ""


class GroupMachine:
    """One group's state machine. Set ``observed``, and then pass the next event to ``step``."""

    def __init__(self, plan: JobPlan) -> None:
        self.phase = Phase.JOINING
        self.state = WorkerState.INIT
        self.observed = Observed()
        self.refusal = ""
        """Why the last round was not started, if it formed."""
        self.awaits_step = False
        """Whether the stopping workers may complete their step, for which they need all nodes."""
        self._plan = plan
        self._round = Round(0, 0, 0, (), "", 0)
        in_a_row = plan.max_restarts if plan.resets_restarts else UNLIMITED_RESTARTS
        self._budget = RestartBudget(in_a_row, reset_on_progress=True)
        self._running: set[int] = set()
        self._is_stopped = True
        self._was_signaled = False
        self._restart = _Restart.ALLOWED
        self._postponed_report: ReportFailure | None = None
        """A failure that allows a restart only if the search finds a checkpoint."""
        self._outcome: Outcome | None = None
        """The outcome to report once the workers have stopped."""
        self._failure = ""

    def step(self, event: Event) -> tuple[Effect, ...]:
        """Process an event, and return effects that must be performed in order."""
        if self.phase is Phase.ENDED:
            return ()
        # During a drain or a requested stop, exits are expected and must not count as failures.
        ends_round = self.phase is Phase.RUNNING and isinstance(event, (WorkerExited, RoundCanceled))
        if ends_round and (drain := self.observed.drain):
            return ShowCancellation(drain), self._stop_after_step(drain.why)
        if ends_round and self.observed.is_stop_partial and self.observed.can_hand_over:
            self._restart = _Restart.AFTER_SIGNAL
            return (self._stop_after_step("some workers received a stop signal"),)
        if ends_round and self.observed.is_stop_requested:
            return tuple(self._shut_down(int(SIGTERM)))
        if ends_round and self.observed.has_quit_debugger and _retryable_failure(event):
            self.state = WorkerState.FAILED
            return tuple(self._failed("the debugger was quit", CancelKind.WORKER_FAILED, may_restart=False))
        if self.phase is Phase.RUNNING and self.observed.is_on_trial and (why := _retryable_failure(event)):
            return tuple(self._retry_cold(self.observed.warm_difference or why))
        return tuple(self._step(event))

    def _step(self, event: Event) -> Iterator[Effect]:
        match event:
            case Ready():
                yield Join()
            case Joined() | Adopted():
                yield from self._joined(event)
            case NotStarted():
                yield from self._not_started(event)
            case WorkerExited():
                yield from self._worker_exited(event)
            case WorkerHangs():
                if self.phase is Phase.RUNNING:
                    kind = CancelKind.WORKER_FAILED if event.is_uninterruptible else CancelKind.WORKERS_HUNG
                    self.state = WorkerState.UNHEALTHY
                    yield from self._failed(
                        event.why, kind, event.origin, may_restart=not event.is_uninterruptible
                    )
            case RoundCanceled():
                yield from self._round_canceled(event)
            case RestartRequested():
                yield from self._restart_requested(event.why)
            case SearchEnded():
                yield from self._search_ended()
            case Signaled():
                yield from self._signaled(event.number)
            case _:
                yield from self._on_effect_result(event)

    def _on_effect_result(
        self,
        answer: NotJoined | PauseEnded | FailureReported | WorkersStopped | OthersFinished | StopResolved,
    ) -> Iterator[Effect]:
        match answer:
            case NotJoined():
                if self.phase is Phase.JOINING:
                    yield self._end(Outcome(answer.ending, answer.why))
            case PauseEnded():
                if self.phase is Phase.PAUSED:
                    yield self._start_workers()
            case FailureReported():
                self._restart = _Restart.ALLOWED if answer.may_restart else _Restart.DENIED
                yield from self._restart_or_end()
            case WorkersStopped():
                yield from self._workers_stopped(answer)
            case StopResolved():
                yield from self._stop_resolved(answer)
            case OthersFinished():
                if self.phase is Phase.FINISHED:
                    yield self._end(Outcome(answer.ending, answer.why))

    # --- limits on restarts ---

    @property
    def needs_snapshot(self) -> bool:
        """Whether a restart requires saved state.

        ``--checkpoint-dir`` enables restarts without ``--max-restarts``. But if the first attempt has saved
        nothing, a restart would train from the beginning, which the user has not asked for.
        """
        return self._plan.resets_restarts and not self._plan.replicas and self._round.number <= 1

    @property
    def restart_obstacle(self) -> str:
        """Why the group would fail if its workers were stopped now, or an empty string."""
        plan = self._plan
        observed = self.observed
        is_one_world = self._round.decision is not None
        if is_one_world:  # the recovery policy applies the limits
            option = "--max-restarts" if self._lacks_snapshot() else observed.reached_limit
            return f"{option} allows no further restart" if option else ""
        if 0 < plan.stalled_restarts <= observed.stalled_restarts_on_failure:
            return "--stalled-restarts allows no further restart"
        if observed.has_job_ended:
            return "the job has ended"
        has_room = self._budget.has_room(after_progress=observed.has_stepped)
        if self._round.restart_count >= plan.total_restarts or not has_room or self._lacks_snapshot():
            return "--max-restarts allows no further restart"
        return ""

    def _lacks_snapshot(self) -> bool:
        return self.needs_snapshot and not self.observed.has_snapshot

    def _charge_restart(self, event: Joined) -> str:
        """Count a new round toward the limits. Return why it must not start, or an empty string."""
        if (decision := event.round.decision) is not None:
            return decision.reason if decision.ends_job else ""
        observed = self.observed
        stalled = event.stalled_restarts
        if 0 < self._plan.stalled_restarts <= stalled:
            step = observed.highest_step
            furthest = f"; the highest completed step is {step}" if step >= 0 else ""
            return f"{stalled} consecutive restarts made no progress{furthest} (--stalled-restarts)"
        # The first round is not a restart.
        if not self._round.number:
            return ""
        if observed.has_job_ended:
            return "not restarting, because the job has ended"
        if observed.has_stepped:
            self._budget.record_progress()
        # A round that only follows a change of nodes leaves ``restart_count`` unchanged.
        has_failed = event.round.restart_count > self._round.restart_count
        if has_failed and not self._budget.try_consume():
            return f"{self._budget.limit} consecutive restarts committed no step (see --max-restarts)"
        return ""

    # --- a round ---

    def _joined(self, event: Joined | Adopted) -> Iterator[Effect]:
        if self.phase is not Phase.JOINING:
            return
        self.refusal = self._charge_restart(event) if isinstance(event, Joined) else ""
        if self.refusal:
            yield self._end(Outcome(OutcomeKind.FAILED, self.refusal))
            return
        self._round = event.round
        decision = event.round.decision
        # Adopted workers have outlived a crashed agent, and are already running.
        if isinstance(event, Adopted):
            self._begin_running(set(event.running))
        elif decision is not None and (decision.pause_s or decision.frees_memory):
            # A pause writes the newest snapshot to disk, which must also precede freeing its buffers.
            self.phase = Phase.PAUSED
            yield Pause(decision.pause_s)
        else:
            yield self._start_workers()

    def _start_workers(self) -> Effect:
        self._begin_running(set(range(self._round.nodes[self._round.group_rank].local_world_size)))
        return StartWorkers(self._round)

    def _begin_running(self, local_ranks: set[int]) -> None:
        self.phase = Phase.RUNNING
        self.state = WorkerState.HEALTHY
        self._is_stopped = False
        self._running = local_ranks

    def _worker_exited(self, event: WorkerExited) -> Iterator[Effect]:
        if self.phase is not Phase.RUNNING:
            return
        # The node is faulty, so it leaves instead of restarting, and a spare can replace it.
        if event.exit.code == UNFIT_NODE:
            self.phase = Phase.STOPPING
            self.state = WorkerState.FAILED
            text = f"local rank {event.local_rank} reported that it cannot run on this node"
            self._outcome = Outcome(OutcomeKind.UNFIT, text)
            yield Log(f"This node is leaving the job: {text}")
            yield Leave(has_failed=True)
            yield StopWorkers(text, is_final=True, kind=CancelKind.WORKER_FAILED)
            return
        if event.exit.kind is not ExitKind.CLEAN:
            # These codes mean that a restart would fail in the same way, even on another node.
            may_restart = event.exit.code not in (USAGE, DO_NOT_RETRY)
            text = f"local rank {event.local_rank}: {event.exit.text}"
            kind = _KINDS_BY_SIGNAL.get(event.exit.signal or "", CancelKind.WORKER_FAILED)
            self.state = WorkerState.FAILED
            yield from self._failed(text, kind, may_restart=may_restart)
            return
        self._running.discard(event.local_rank)
        if not self._running:
            self.phase = Phase.FINISHED
            self.state = WorkerState.SUCCEEDED
            yield AwaitOthers()

    def _round_canceled(self, event: RoundCanceled) -> Iterator[Effect]:
        if self.phase is Phase.FINISHED:
            yield ShowCancellation(event)
            yield Log(f"The workers on this node succeeded, but the round failed: {event.why}")
            self.phase = Phase.JOINING
            self.state = WorkerState.STOPPED
            yield Join()
        elif self.phase is Phase.PAUSED:
            self.phase = Phase.JOINING
            yield Join()
        elif self.phase is Phase.RUNNING:
            yield ShowCancellation(event)
            yield Log(f"Stopping all workers: {event.why}")
            self.phase = Phase.STOPPING
            yield StopWorkers(event.why, kind=event.kind)
        elif self.awaits_step and event == self.observed.missing_node:
            self.awaits_step = False
            yield StopWorkers(event.why)

    # --- failures ---

    def _restart_requested(self, why: str) -> Iterator[Effect]:
        """Answer a worker that asks to go back to saved state, for example because its weights are NaN.

        If no restart is allowed, the worker is told why, and can continue instead of ending the job.
        """
        is_training = self.phase is Phase.RUNNING and not self.observed.is_stop_requested
        obstacle = self.restart_obstacle if is_training else ""
        if is_training and not obstacle:
            kind = CancelKind.WORKER_FAILED
            yield ShowCancellation(RoundCanceled(why, kind, shared_cause=why))
            yield from self._failed(why, kind, FailureOrigin(shared_cause=why), may_restart=True)
        yield AnswerRestart(obstacle, "" if obstacle else why)

    def _failed(
        self, text: str, kind: CancelKind, origin: FailureOrigin | None = None, *, may_restart: bool
    ) -> Iterator[Effect]:
        """Stop the workers after a local failure, and request a restart if one is possible."""
        self.phase = Phase.STOPPING
        self._failure = text
        if not may_restart:
            self._outcome = Outcome(OutcomeKind.FAILED, text)
        elif self._lacks_snapshot() and self.observed.is_searching:
            self._restart = _Restart.UNDECIDED
            self._postponed_report = ReportFailure(text, kind, origin)
        elif self._lacks_snapshot():
            self._restart = _Restart.DENIED
        else:
            self._restart = _Restart.UNDECIDED
            # Report the failure before stopping the workers, because workers on other nodes are blocked in a
            # collective until the round is canceled.
            yield ReportFailure(text, kind, origin)
        yield StopWorkers(text, is_final=not may_restart, kind=kind)

    def _search_ended(self) -> Iterator[Effect]:
        """Decide about a failure that has occurred during the search for a checkpoint."""
        report = self._postponed_report
        self._postponed_report = None
        if report is None or self._outcome is not None:
            return
        if self._lacks_snapshot():
            self._restart = _Restart.DENIED
            yield from self._restart_or_end()
        else:
            yield report

    def _retry_cold(self, why: str) -> Iterator[Effect]:
        """Restart in new processes, because forking them from the standby may have caused the failure."""
        self.phase = Phase.STOPPING
        self._restart = _Restart.UNDECIDED
        text = f"the warm restart failed ({why}), so it is retried cold"
        yield RetryCold()
        yield ShowCancellation(RoundCanceled(text, is_cold_retry=True))
        yield StopWorkers(text)

    def _not_started(self, event: NotStarted) -> Iterator[Effect]:
        if self.phase is Phase.RUNNING:
            self.phase = Phase.STOPPING
            self._outcome = Outcome(event.ending, event.why)
            yield StopWorkers(event.why, is_final=True)

    def _workers_stopped(self, event: WorkersStopped) -> Iterator[Effect]:
        self._is_stopped = True
        self.awaits_step = False
        if event.unkillable:
            ranks = ", ".join(map(str, event.unkillable))
            why = f"local rank {ranks} is still running after SIGKILL (blocked in a system call)"
            self._outcome = self._outcome or Outcome(OutcomeKind.FAILED, why)
        yield from self._restart_or_end()

    def _restart_or_end(self) -> Iterator[Effect]:
        """Leave ``STOPPING`` once the workers have exited and it is known whether they may restart."""
        if self.phase is not Phase.STOPPING or not self._is_stopped:
            return
        if self._outcome is not None:
            yield self._end(self._outcome)
        elif self._restart is _Restart.ALLOWED:
            if self._failure:
                yield Log(f"Restarting all workers after a failure: {self._failure}")
            self.phase = Phase.JOINING
            self.state = WorkerState.STOPPED
            self._failure = ""
            yield Join()
        elif self._restart is _Restart.DENIED:
            yield self._end(Outcome(OutcomeKind.FAILED, self._failure))
        elif self._restart is _Restart.AFTER_SIGNAL:
            self._restart = _Restart.UNDECIDED
            yield ResolveStop()

    # --- drains and shutdown ---

    @property
    def is_between_attempts(self) -> bool:
        """Whether a signal that is only passed on to the workers would be lost."""
        may_restart = self.phase is Phase.STOPPING and self._outcome is None
        return may_restart or self.phase in (Phase.JOINING, Phase.PAUSED)

    def _stop_after_step(self, why: str) -> Effect:
        self.phase = Phase.STOPPING
        self.awaits_step = True
        return StopWorkers(why, awaits_step=True)

    def _stop_resolved(self, answer: StopResolved) -> Iterator[Effect]:
        if answer.cancellation is None:
            yield from self._shut_down(int(SIGTERM))
            return
        yield ShowCancellation(answer.cancellation)
        self._restart = _Restart.ALLOWED
        yield from self._restart_or_end()

    def _signaled(self, number: int) -> Iterator[Effect]:
        is_second = self._was_signaled
        self._was_signaled = True
        if self._outcome is None or self._outcome.ending is not OutcomeKind.SIGNALED:
            is_training = self.phase is Phase.RUNNING or self.awaits_step
            # Ctrl-C interrupts the step.
            hands_over = is_training and self.observed.can_hand_over and number != SIGINT
            yield from self._shut_down(number, hands_over=hands_over)
        # A second signal skips the grace period. With replicas, ``node.loop`` detects it instead.
        elif is_second and not self._plan.replicas:
            yield KillWorkers()

    def _shut_down(self, number: int, *, hands_over: bool = False) -> Iterator[Effect]:
        self._outcome = Outcome(OutcomeKind.SIGNALED, signal=number)
        if self._is_stopped or self.phase is Phase.FINISHED:
            yield self._end(self._outcome)
        else:
            self.phase = Phase.STOPPING
            self.awaits_step = False
            yield HandOver() if hands_over else Leave()
            yield StopWorkers("the agent received a stop signal", signal=number, is_final=True)

    def _end(self, outcome: Outcome) -> Effect:
        self.phase = Phase.ENDED
        if outcome.ending is OutcomeKind.SUCCEEDED:
            self.state = WorkerState.SUCCEEDED
        else:
            self.state = WorkerState.STOPPED if outcome.signal else WorkerState.FAILED
        return End(outcome)
