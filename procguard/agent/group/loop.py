"""``GroupLoop``: runs one group's workers until they succeed or fail permanently.

This loop is the *agent* of a *group*, this node's workers of one world. ``run`` takes events from a queue,
``_handle`` passes them to ``GroupMachine``, and ``_perform`` carries out its effects. When a worker crashes:

1. ``_runner``, which owns the workers and their snapshots, posts ``WorkerEnded``.
2. The machine answers ``ReportFailure``, which ``_calls`` sends to the rendezvous from its own thread, and
   ``StopWorkers``. Before that stop, ``_monitor`` captures the stacks, from which it later names the culprit.
3. Once the workers have exited, the machine answers ``Join``. ``_recovery`` adds its report on the attempt.
4. ``Joined`` brings the next *round*, and the recovery policy's decision to restart, pause or end the job.
5. The machine answers ``StartWorkers``. A warm restart is *on trial* until its first step: if it fails by
   then, it is retried *cold*, with new processes.

Before each event, ``_observe`` updates the facts on which the machine decides. An *obstacle* is the reason
why no restart is possible, or an empty string.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import time
from dataclasses import replace
from functools import partial
from math import inf
from queue import Empty, Queue
from signal import SIGINT
from uuid import uuid4

from procguard.agent.checks.hardware import Hardware
from procguard.agent.checks.node import NodeChecks, find_job
from procguard.agent.checks.readiness import Readiness
from procguard.agent.discovery.directory_report import recording
from procguard.agent.discovery.torch_rendezvous import TorchRendezvous
from procguard.agent.group import messages
from procguard.agent.group.checkpoint_search import CheckpointSearch
from procguard.agent.group.launch_code import CodeWatch, Edit
from procguard.agent.group.lighthouse_state import LighthouseState
from procguard.agent.group.machine import GroupMachine, Phase
from procguard.agent.group.messages import Outcome, OutcomeKind
from procguard.agent.group.monitor import WorkerMonitor
from procguard.agent.group.observers import group_observers
from procguard.agent.group.preemption import Preemption
from procguard.agent.group.recovery import Recovery
from procguard.agent.group.rendezvous_calls import RendezvousCalls
from procguard.agent.group.runner import WorkerRunner
from procguard.agent.group.signals import handled_signals
from procguard.agent.group.wait_log import WaitLog
from procguard.agent.hangs.investigator import Stall
from procguard.agent.hangs.liveness import Hang, SharedDetector
from procguard.agent.link import STDERR_FD, GroupLink
from procguard.agent.plan import JobPlan
from procguard.agent.spec import DEFAULT_ROLE, Diagnosis, RunResult, WorkerGroup, WorkerSpec, WorkerState
from procguard.agent.status.collector import one_world_collector
from procguard.agent.workers.environment import assign_ranks
from procguard.agent.workers.event_lines import EventLines
from procguard.agent.workers.logs import DefaultLogsSpecs
from procguard.agent.workers.preparation import Preparation
from procguard.agent.workers.processes import local_rank_of
from procguard.agent.workers.results import RoundState
from procguard.agent.workers.run_record import RunRecord, open_run_directory
from procguard.agent.workers.safe_packages import preloaded
from procguard.agent.workers.standby import Standby
from procguard.agent.workers.warm_policy import uses_standby
from procguard.client.rendezvous.lighthouse_rendezvous import LighthouseRendezvous
from procguard.client.rendezvous.rounds import Round
from procguard.client.rendezvous.standalone import StandaloneRendezvous
from procguard.containment import error_log, parts
from procguard.containment.causes import is_internal
from procguard.containment.essential import LOSS
from procguard.env import CHECKPOINT_DIR
from procguard.errors import LighthouseUnreachable, NodeUnfit, RendezvousTimeout, SignalException, UsageError
from procguard.exit_codes import FAILED
from procguard.process.events import WorkerEnded, WorkerStarted
from procguard.process.exits import ExitKind
from procguard.process.stop_signals import stop_signals
from procguard.system.signals import signal_name
from procguard.wire.messages import LeaveReason
from procguard.wire.rendezvous_messages import COLD_RETRY, CancelKind

_log = logging.getLogger(__name__)

SAVE_DELAY_S = 5.0
"""A node that has waited this long for a round writes its newest snapshot to disk."""
_STATUS_BY_EXIT_KIND = {ExitKind.CLEAN: "SUCCEEDED", ExitKind.OPERATOR: "TERMINATED"}


class GroupLoop:
    """Starts, monitors and restarts the workers that ``spec`` describes.

    Args:
        link: What this agent shares with its launcher. ``link.replica`` is empty without replicas.
        standby: The standby that this node started as a spare, if any.
    """

    def __init__(
        self, plan: JobPlan, spec: WorkerSpec, link: GroupLink, standby: Standby | None = None
    ) -> None:
        self.diagnosis = Diagnosis()
        """The root cause across all nodes, after a failed run."""
        self._plan = plan
        self._link = link
        self._console = link.console
        self._standby = standby
        self._logs = plan.logs_specs or DefaultLogsSpecs()
        self._preload = preloaded(plan.warm_restart)
        has_log_dir = _run_directory_specs(self._logs).log_dir not in (None, os.devnull)
        if plan.on_agent_death == "keep" and not (plan.run_id and has_log_dir):
            raise UsageError(
                "--on-agent-death keep requires --rdzv-id and --log-dir to find the workers again"
            )
        self._rendezvous = spec.rdzv_handler
        # Adapt one of torch's own rendezvous handlers.
        if hasattr(spec.rdzv_handler, "next_rendezvous"):
            self._rendezvous = TorchRendezvous(spec.rdzv_handler, spec.local_world_size, spec.max_restarts)
        self._run_id = self._rendezvous.run_id if self._rendezvous else plan.run_id
        self._run_id = self._run_id or f"run-{uuid4().hex[:12]}"
        self._stop_signals, self._forwarded_signals = handled_signals(plan)
        self._hang_detector = SharedDetector(plan.progress_timeout, allow_rollback=bool(plan.replicas))
        """Records the workers' steps. ``_monitor`` feeds it and acts on its alerts."""
        self._user_checks = Readiness(plan.node_check, plan.node_check_timeout, link.environment)
        self._state = RoundState(WorkerGroup(spec))
        """The current round, its workers and their exits."""
        self._machine = GroupMachine(plan)
        self._joined_round = self._state.round
        """During a pause, this is ahead of the workers' round."""
        self._inbox: Queue[object] = Queue()
        self._outcome: Outcome | None = None
        self._recovery: Recovery | None = None
        """Applies the recovery policy of a job without replicas. None for a replica."""
        self._checkpoint_search = CheckpointSearch()
        self._save_at = inf
        self._lighthouse_state = LighthouseState(self._state, self._console)
        self._preemption: Preemption | None = None
        if isinstance(self._rendezvous, LighthouseRendezvous) and not (plan.replicas or link.replica):
            self._preemption = Preemption(self._rendezvous, plan.shutdown_timeout)
        self._has_forwarded_signal = False
        self._has_started = False
        self._wait_log = WaitLog()

    @property
    def outcome_text(self) -> str:
        """The reason the run finished."""
        return self._outcome.text if self._outcome else ""

    @property
    def failure_message(self) -> str:
        """The reason for the job's failure, which may refer to another node. Empty if none is known."""
        return self._calls.failure_reason or self._machine.refusal

    @property
    def restart_count(self) -> int:
        """The number of restarts caused by worker failures on any node."""
        return self._state.round.restart_count

    @property
    def finished(self) -> set[int]:
        """The global ranks that succeeded in the last round."""
        return {self._state.group.workers[local_rank].global_rank for local_rank in self._state.finished}

    def get_worker_group(self, role: str = DEFAULT_ROLE) -> WorkerGroup:
        """Return this node's workers, with their ranks and state."""
        return self._state.group

    def run(self, role: str = DEFAULT_ROLE) -> RunResult:
        """Run the workers until they succeed or the restart limit is reached.

        Raises:
            SignalException: The agent received a stop signal and stopped its workers.
            UsageError: The workers cannot be started.
            NodeUnfit: This node cannot run the workers.
            ProcGuardError: The rendezvous failed.
        """
        with contextlib.ExitStack() as stack:
            # Entered first and so closed last, after the snapshot server.
            outermost = stack.enter_context(contextlib.ExitStack())
            record = self._open(stack)
            with stop_signals(self._on_signal, self._stop_signals | self._forwarded_signals):
                self._link.receive_signals(self._on_signal)
                self._begin(record)
                while self._outcome is None:
                    self._monitor.check(
                        is_round_active=self._machine.phase in (Phase.RUNNING, Phase.FINISHED)
                    )
                    self._observers.notify(lambda observer: observer.polled())
                    self._console.collect_internal_errors()
                    self._link.report(self._state.round.number, self._hang_detector.last_step)
                    timeout_s = min(
                        self._hang_detector.interval_s,
                        self._log_long_wait(),
                        self._save_if_waiting(),
                        self._end_pause_if_due(),
                    )
                    event = None
                    with contextlib.suppress(Empty):
                        event = self._inbox.get(timeout=timeout_s)
                    self._observe()
                    self._fail_if_versions_conflict()
                    self._exchange_state()
                    self._handle(event)
                    self._handle(self._machine.observed.missing_node)
                self._finish(self._outcome)
            # A scheduler's next signal must not interrupt the write of the last snapshot.
            outermost.enter_context(stop_signals(lambda number: None, self._stop_signals - {SIGINT}))
            return self._result(self._outcome)

    # --- setup and shutdown ---

    def _open(self, stack: contextlib.ExitStack) -> RunRecord | None:
        """Create the agent's components. Return the saved state of a previous agent that crashed, if any."""
        plan = self._plan
        state = self._state
        spec = self._state.group.spec
        post = self._inbox.put
        self._directory, record = stack.enter_context(
            open_run_directory(
                _run_directory_specs(self._logs),
                self._run_id,
                lambda: self._machine.state is WorkerState.FAILED,
            )
        )
        directory = self._directory.path if self._directory else None
        common = {"run_id": self._run_id, "role": spec.role, "entry_point": spec.get_entrypoint_name()}
        console_fd = self._link.streams[STDERR_FD] if spec.event_log_handler == "console" else None
        events = EventLines(directory, console_fd, common)
        self._events = events
        stack.callback(events.close)
        # With replicas, the launcher keeps the report and the status for all its groups.
        if not self._link.replica:
            self._console.recorder = stack.enter_context(
                recording(str(CHECKPOINT_DIR.read(self._link.environment) or ""), state.is_writer)
            )
            stack.push(self._report_crash)
        exchange_values = getattr(self._rendezvous, "exchange_values", None)
        self._monitor = WorkerMonitor(
            plan, state, self._hang_detector, directory, exchange_values, events, post, self._link, stack
        )
        if not self._link.replica:
            stack.callback(self._monitor.reporter.snapshots_closed)
            with parts.STATUS:
                facts = one_world_collector(plan, self._link, self._rendezvous)
                facts.awaited = self._monitor.awaited
                stack.callback(facts.close)
        preparation = Preparation(
            spec, self._logs, directory, self._run_id, self._monitor.hook, self._link, stack
        )
        self._runner = WorkerRunner(plan, state, preparation, events, post, stack)
        self._link.snapshots = self._runner.snapshots
        self._runner.snapshots.on_restart_request = lambda why: post(messages.RestartRequested(why))
        self._observers = group_observers(plan, state, self._monitor, self._runner.snapshots, self._console)
        stack.callback(self._observers.close)
        self._code = parts.REPORT.call(CodeWatch, plan, self._monitor.hook.directory, self._console)
        is_one_world = not (plan.replicas or self._link.replica)
        if is_one_world:
            self._recovery = Recovery(plan, self._hang_detector, self._runner.snapshots, self._console)
            stack.callback(self._recovery.close)
            # Without ``--max-restarts``, a failed first round restarts only if there is saved state. Workers
            # can fail before they find an earlier launch's checkpoint, so search for it here.
            if plan.checkpoint_dir:
                self._checkpoint_search.start(plan.checkpoint_dir, lambda: post(messages.SearchEnded()))
        if uses_standby(plan):
            parts.STANDBY.call(self._runner.use_standby, self._standby, self._preload or (), stack)
        return record

    def _report_crash(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """If an internal error ends this agent, add it to the report before that is closed."""
        if error is not None and is_internal(error):
            error_log.record(error, "launcher", LOSS)
            self._console.has_left = self._console.has_peers
            self._console.finish_report(FAILED)

    def _begin(self, record: RunRecord | None) -> None:
        """Adopt the workers of the crashed agent that left ``record``, or else join the first round."""
        event: messages.Event = messages.Ready()
        if record and (running := self._runner.adopt(record)):
            self._monitor.begin_round()
            self._monitor.reporter.running()
            self._observers.notify(lambda observer: observer.workers_adopted())
            event = messages.Adopted(self._with_decision(record.round), running)
        elif record:
            while not self._inbox.empty():  # discard exit events from the previous agent's workers
                self._inbox.get()
        rendezvous = self._rendezvous or StandaloneRendezvous(
            self._run_id,
            self._state.group.spec.local_world_size,
            self._state.group.spec.max_restarts,
            name=self._state.hostname,
            first_round=record.round.number + 1 if record else 1,
            restart_count=self.restart_count,
        )
        self._calls = RendezvousCalls(
            rendezvous, self._user_checks, self._inbox.put, self._events, self._node_checks()
        )
        self._calls.allow_exclusion(self._monitor.investigator.failure_origin, self._hand_over)
        self._step(event)

    @parts.NODE_CHECKS.function()
    def _node_checks(self) -> NodeChecks | None:
        plan = self._plan
        commands = self._user_checks.commands
        if not plan.builtin_checks:
            return None
        hardware = Hardware(self._link.environment, plan.nproc_per_node, commands, plan.node_check_timeout)
        rendezvous = self._rendezvous if isinstance(self._rendezvous, LighthouseRendezvous) else None
        job = find_job(rendezvous, self._link)
        investigator = self._monitor.investigator
        return NodeChecks(hardware, commands, job, rendezvous, investigator.lacks_culprit)

    def _finish(self, outcome: Outcome) -> None:
        """Diagnose a failure, leave the rendezvous, and report the outcome.

        The reporter first gets the cause (``diagnosed``), then prints its pending lines after the workers'
        last output (``end``), and finally records the result (``concluded``).
        """
        has_job_stopped = self._is_stop_requested
        if self._preemption:
            self._preemption.close()
            if self._preemption.may_job_continue and not self._link.job_stopping.is_set():
                has_job_stopped = False
                self._console.has_handed_over = True
                self._monitor.reporter.handing_over()
        is_interrupted = outcome.ending is OutcomeKind.SIGNALED and not has_job_stopped
        # With replicas, ``node.machine`` may restart an agent whose result is not final.
        has_final_result = not (is_interrupted or isinstance(self._calls.error, LighthouseUnreachable))
        self._link.report(
            self._state.round.number, self._hang_detector.last_step, has_final_result=has_final_result
        )
        if outcome.ending is OutcomeKind.FAILED:
            # Wait for the evidence of other nodes only if a canceled round has told them of the failure.
            is_known_to_all = bool(self._rendezvous and self._rendezvous.cancel_reason())
            self.diagnosis = self._monitor.investigator.conclude(wait=is_known_to_all)
            self._monitor.reporter.diagnosed(self.diagnosis, is_final=True)
        self._events.status(self._machine.state.name, reason=outcome.text)
        # Announce the last snapshot's write before the other nodes see this one leave, so that they wait.
        self._runner.snapshots.before_leaving()
        self._calls.end(outcome)
        self._runner.output.end_round()
        self._monitor.reporter.end(has_error_report=outcome.ending in (OutcomeKind.FAILED, OutcomeKind.UNFIT))
        has_succeeded = outcome.ending is OutcomeKind.SUCCEEDED
        if has_succeeded:
            self._runner.snapshots.record_success()
        step = self._hang_detector.last_step or 0
        self._observers.notify(lambda observer: observer.finished(step, has_succeeded=has_succeeded))
        if isinstance(self._calls.error, (RendezvousTimeout, LighthouseUnreachable)):
            self._console.start_error = outcome.text
        self._monitor.reporter.concluded(outcome, is_interrupted=is_interrupted)

    def _result(self, outcome: Outcome) -> RunResult:
        """Convert the outcome into what ``run`` returns or raises."""
        if outcome.signal is not None:
            raise SignalException(f"received {signal_name(outcome.signal)}", outcome.signal)
        if outcome.ending is OutcomeKind.NOT_STARTED:
            raise UsageError(outcome.text)
        if outcome.ending is OutcomeKind.NO_RESOURCES:
            raise NodeUnfit(f"this node is leaving the job: {outcome.text}")
        if self._calls.error is not None:
            raise self._calls.error
        result = self._state.result(self._machine.state)
        if self.diagnosis.culprits:
            for rank in result.failures.keys() - set(self.diagnosis.culprits):
                result.failures[rank] = replace(result.failures[rank], is_secondary=True)
        for worker in self._state.group.workers:
            if worker.global_rank in result.return_values:
                result.return_values[worker.global_rank] = self._runner.preparation.result(worker.local_rank)
        return result

    @parts.CONSOLE.function(otherwise=inf)
    def _log_long_wait(self) -> float:
        """Periodically log what the agent is blocked on. Return the seconds until the next check is due."""
        awaited = self._runner.describe_pending_stop()
        if self._machine.phase is Phase.JOINING and self._calls.is_joining:
            awaited = f"a round of run {self._run_id!r} ({self._calls.wait_reason()})"
        return self._wait_log.update(awaited)

    def _save_if_waiting(self) -> float:
        """Save the newest snapshot if no round forms. Return the seconds until the next check is due."""
        if self._machine.phase is not Phase.JOINING:
            return inf
        if (left_s := self._save_at - time.monotonic()) > 0:
            return left_s
        self._save_at = inf
        # A node that has trained and is now a spare was replaced, so the job has lost its ranks.
        own = [worker.global_rank for worker in self._state.group.workers]
        self._runner.snapshots.save(lost=own if self._state.was_spare else ())
        return inf

    def _end_pause_if_due(self) -> float:
        """End the pause before a restart once it is due. Return the seconds until the next check."""
        if self._recovery is None or self._machine.phase is not Phase.PAUSED:
            return inf
        if left_s := self._recovery.pause_left_s():
            return left_s
        self._reset_hang_detection(self._joined_round)  # the pause is not part of the workers' startup
        self._step(messages.PauseEnded())
        return 0.0

    def _with_decision(self, round_: Round) -> Round:
        """Return the round with the recovery policy's decision, which a replica does not have."""
        return round_._replace(decision=self._recovery.joined(round_) if self._recovery else None)

    def _hand_over(self) -> None:
        """Write this node's snapshot for the node that replaces it.

        Runs on the rendezvous thread, before a round forms without this node.
        """
        self._save_at = inf  # the job is not waiting, and the new workers write the other parts
        self._runner.snapshots.hand_over()

    def _save_mirrors(self, event: messages.RoundCanceled) -> None:
        """If a node was lost, write the copies of its snapshots that this node holds.

        Do not wait for the restart, because the lost node's state has only one copy left.
        """
        if event.kind is CancelKind.NODE_LOST and self._runner.snapshots.mirrored_step is not None:
            self._runner.snapshots.save(self._state.round.ranks_on(event.node))

    def _write_record(self) -> None:
        """Save what a later agent needs to adopt the workers, if they may outlive this one."""
        if self._directory and self._plan.on_agent_death == "keep":
            self._directory.write(RunRecord(self._run_id, self._state.round, self._state.finished))

    # --- events ---

    def _on_signal(self, number: int, is_stop: bool = False) -> None:
        """Forward a signal to the workers, or queue it as a request to stop.

        Runs on another thread. With ``is_stop``, the launcher overrides ``--forward-signals``.
        """
        if self._plan.forwards_preemption and self._machine.is_between_attempts:
            # The scheduler's signal normally makes the workers save and exit, which ends this agent. With no
            # workers, stop directly, or the allocation would never be requeued.
            self._inbox.put(
                messages.Signaled(signal.SIGTERM if number in self._forwarded_signals else number)
            )
        elif number in self._forwarded_signals and not is_stop:
            self._has_forwarded_signal = True
            self._runner.workers.signal(number)
        else:
            self._inbox.put(messages.Signaled(number))

    def _handle(self, event: object) -> None:
        """Dispatch one item of the queue. None is ignored."""
        match event:
            case WorkerStarted():
                worker = self._state.group.workers[local_rank_of(event.worker_id)]
                worker.id = event.pid
                self._events.status("START", worker)
                self._monitor.reporter.running()
            case WorkerEnded():
                self._worker_ended(event)
            case Hang():
                self._handle(self._monitor.on_hang(event, self._runner.workers))
            case Stall() if self._machine.phase is Phase.RUNNING:
                self._handle(self._monitor.on_stall(event))
            case messages.Joined():
                self._monitor.reporter.joined(event.round)
                self._joined_round = self._with_decision(event.round)
                self._step(messages.Joined(self._joined_round, self._reset_hang_detection(event.round)))
            case messages.WorkersStopped():
                self._workers_stopped(event)
            case messages.Signaled():
                self._console.stop(event.number)
                self._console.excuse_termination()
                self._step(event)
            case messages.RoundCanceled():
                self._save_mirrors(event)
                self._step(event)
                self._monitor.reporter.note_cancellation(event)
            case Exception():
                raise event
            case Diagnosis():
                self._monitor.reporter.diagnosed(event)
            case _ if isinstance(event, messages.Event):
                self._step(event)

    def _workers_stopped(self, event: messages.WorkersStopped) -> None:
        self._monitor.record_exits()
        self._monitor.prompts.restore_terminal()
        if self._machine.state in (WorkerState.FAILED, WorkerState.UNHEALTHY):
            investigator = self._monitor.investigator
            self._monitor.reporter.failed(investigator.secondary_ranks, investigator.internal_ranks)
            if not self._machine.observed.has_quit_debugger:
                self._observers.notify(lambda observer: observer.workers_failed())
        if self._recovery:
            self._recovery.workers_stopped()
        self._step(event)

    def _worker_ended(self, event: WorkerEnded) -> None:
        worker = self._state.group.workers[local_rank_of(event.worker_id)]
        exit_ = self._runner.complete_exit(worker.local_rank, event.exit)
        self._state.record_exit(worker.local_rank, exit_, event.at)
        status = _STATUS_BY_EXIT_KIND.get(exit_.kind, "FAILED")
        self._events.status(status, worker, exit_code=exit_.code, signal=exit_.signal, text=exit_.text)
        # A warm start can make a worker crash, which is not the host's failure. SIGKILL comes from outside.
        may_be_due_to_fork = self._machine.observed.is_on_trial and exit_.signal != "SIGKILL"
        if not (self._runner.has_killed or may_be_due_to_fork):
            self._monitor.reporter.exited(worker.global_rank, exit_)
        self._step(messages.WorkerExited(worker.local_rank, exit_))
        self._write_record()

    def _observe(self) -> None:
        """Tell the state machine about the round, and the hang detector whether a restart is allowed."""
        self._machine.observed = self._collect_facts()
        obstacle = self._machine.restart_obstacle
        self._observe_warm_restart(may_restart=not obstacle)
        is_on_trial = self._machine.observed.is_on_trial
        if is_on_trial:  # a cold retry counts toward no limit
            obstacle = ""
        with self._hang_detector as detector:
            detector.restart_obstacle = obstacle or self._missing_evidence()
            detector.is_on_trial = is_on_trial

    def _collect_facts(self) -> messages.Observed:
        snapshots = self._runner.snapshots
        with self._hang_detector as detector:
            has_stepped = detector.last_step is not None
            steps = detector.steps
        is_stop_requested = self._is_stop_requested
        # If an operator drains a node, the workers also exit on request, but must then be restarted.
        drain = None
        if self._machine.phase is Phase.RUNNING:
            drain = self._calls.pending_drain(are_workers_stopping=is_stop_requested)
        if self._recovery:
            self._recovery.observe()
        is_searching = self._checkpoint_search.is_pending
        if self._code:
            edit = self._code.edit_since(self._checkpoint_search.trained_code, has_stepped=has_stepped)
            self._state.is_edited = edit is Edit.CERTAIN
            if self._recovery:
                self._recovery.counts_earlier_launches = edit is Edit.NONE
        missing_node = None
        if self._preemption and self._machine.awaits_step:
            missing_node = self._preemption.missing_node(has_step_ended=snapshots.stop_requested)
        has_peers = self._preemption is not None and len(self._state.round.nodes) > 1
        return messages.Observed(
            has_stepped=has_stepped,
            stalled_restarts_on_failure=steps.stalled_count_after_failure,
            highest_step=steps.high_water_mark,
            # False forbids a restart, so this is also True if the restart needs no saved state.
            has_snapshot=not self._machine.needs_snapshot
            or (self._checkpoint_search.may_resume and not self._state.is_edited)
            or snapshots.has_saved(has_stepped=has_stepped),
            is_stop_requested=is_stop_requested,
            drain=drain,
            has_job_ended=self._link.has_job_ended,
            reached_limit=self._recovery.reached_limit if self._recovery else "",
            is_searching=is_searching,
            can_hand_over=has_peers and snapshots.has_begun_resume and not self._link.job_stopping.is_set(),
            is_stop_partial=bool(snapshots.signaled_workers) and not self._has_forwarded_signal,
            missing_node=missing_node,
            has_quit_debugger=self._monitor.prompts.has_quit(),
        )

    def _observe_warm_restart(self, *, may_restart: bool) -> None:
        if warm := self._runner.warm:
            parts.STANDBY.call(
                warm.observe, has_stepped=self._machine.observed.has_stepped, may_restart=may_restart
            )
            self._machine.observed = self._machine.observed._replace(
                is_on_trial=warm.policy.is_on_trial, warm_difference=warm.facts.difference
            )
            if remark := warm.take_remark():
                self._console.explain_slow_restart(remark)

    def _fail_if_versions_conflict(self) -> None:
        if self._recovery and (conflict := self._recovery.check_mixed_versions()):
            self._step(messages.NotStarted(conflict, OutcomeKind.FAILED))

    @property
    def _is_stop_requested(self) -> bool:
        return self._runner.snapshots.stop_requested or self._link.job_stopping.is_set()

    def _exchange_state(self) -> None:
        """Send the lighthouse the latest step and the mirrors, and learn whether this node is a spare."""
        if isinstance(self._rendezvous, LighthouseRendezvous):
            step = self._hang_detector.last_step if self._machine.phase is Phase.RUNNING else None
            self._lighthouse_state.exchange(self._rendezvous, self._runner.snapshots, step)

    def _missing_evidence(self) -> str:
        """Return why workers that only seem to hang cannot be told from those that do, or an empty string."""
        if not self._plan.diagnosis:
            return "--diagnosis is off"
        if isinstance(self._rendezvous, TorchRendezvous) and len(self._state.round.nodes) > 1:
            return "this --rdzv-backend does not report the progress of other nodes"
        return ""

    def _reset_hang_detection(self, round_: Round) -> int:
        """Prepare the hang detector for a new round.

        Return the number of consecutive restarts that reached no new step.
        """
        group = self._state.group
        ranks = {worker.id: worker.global_rank for worker in group.workers if worker.id}
        next_ranks = [worker.global_rank for worker in assign_ranks(round_, group.spec.local_world_size)]
        self._monitor.liveness.begin_round()
        with self._hang_detector as detector:
            return detector.begin_round(round_.restart_count, ranks, next_ranks)

    def _step(self, event: messages.Event) -> None:
        for effect in self._machine.step(event):
            self._perform(effect)
        self._state.group.state = self._machine.state
        self._console.is_pausing = self._machine.phase is Phase.PAUSED

    # --- effects ---

    def _perform(self, effect: messages.Effect) -> None:
        match effect:
            case messages.Join():
                parts.CONSOLE.call(self._wait_log.reset)
                self._save_at = time.monotonic() + SAVE_DELAY_S
                self._runner.snapshots.forget_stop()
                self._user_checks.gpu_memory.pids = self._last_pids()
                self._monitor.hook.end_round()
                self._calls.join(self._recovery.final_report() if self._recovery else None)
            case messages.Pause():
                assert self._recovery is not None
                self._monitor.reporter.paused(self._joined_round)
                self._recovery.begin_pause(effect.seconds)
            case messages.ReportFailure():
                self._calls.report_failure(effect.text, effect.kind, effect.origin)
            case messages.RetryCold():
                self._calls.restart_for(COLD_RETRY)
            case messages.ShowCancellation():
                self._monitor.reporter.canceled(effect.event)
            case messages.Leave() | messages.HandOver() | messages.ResolveStop():
                self._coordinate_stop(effect)
            case messages.AwaitOthers():
                self._monitor.record_exits()
                self._calls.await_others(self._plan.exit_barrier_timeout)
            case messages.Log():
                _log.info("%s", effect.text)
            case messages.End():
                self._outcome = effect.outcome
            case _:
                self._control_workers(effect)

    def _last_pids(self) -> set[int]:
        """Return the last round's workers, and the Python processes that a wrapper script has started."""
        workers = [worker for worker in self._state.group.workers if worker.id]
        hook = self._monitor.hook
        return {
            pid for worker in workers for pid in (worker.id, *hook.sockets_by_pid(worker.local_rank)) if pid
        }

    def _coordinate_stop(self, effect: messages.Leave | messages.HandOver | messages.ResolveStop) -> None:
        if isinstance(effect, messages.Leave):
            self._runner.snapshots.before_leaving()
            self._calls.leave(has_failed=effect.has_failed)
            return
        assert self._preemption is not None
        if isinstance(effect, messages.HandOver):
            self._monitor.reporter.handing_over()
            self._calls.run(partial(self._preemption.hand_over, self._state.round))
        elif any(self._runner.snapshots.signaled_workers):
            self._calls.run(partial(self._preemption.resolve_own_stop, self._state.round))
        else:
            self._calls.run(self._preemption.await_signaled_node)

    def _control_workers(
        self,
        effect: messages.StartWorkers | messages.StopWorkers | messages.AnswerRestart | messages.KillWorkers,
    ) -> None:
        match effect:
            case messages.StartWorkers():
                self._start(effect.round)
            case messages.StopWorkers():
                self._stop(effect)
            case messages.AnswerRestart():
                self._answer_restart(effect)
            case messages.KillWorkers():
                self._runner.kill()

    def _answer_restart(self, answer: messages.AnswerRestart) -> None:
        """Answer a worker that has found NaN in its state, and asks to restart from an earlier snapshot."""
        if self._recovery and not answer.obstacle:
            self._recovery.nan_found()
        self._runner.snapshots.answer_restart(answer.obstacle)
        self._monitor.reporter.witnessed(answer.failure, [])

    def _start(self, round_: Round) -> None:
        if self._has_started:
            parts.begin_attempt()
        self._has_started = True
        self._has_forwarded_signal = False
        if self._recovery:
            self._recovery.workers_starting()
        # The order matters. ``before_round`` needs the old round in ``_state``, which the runner then
        # replaces. The monitor reports the new round, and still needs ``was_spare`` for that.
        self._lighthouse_state.before_round(round_)
        self._runner.begin_round(round_)
        self._monitor.begin_round()
        self._state.was_spare = False
        self._link.set_stop_reason(None)
        self._write_record()
        self._runner.start(self._calls.worker_environment, self._monitor.liveness.worker_environment)

    def _stop(self, stop: messages.StopWorkers) -> None:
        began_at = time.time()
        if self._recovery:
            self._recovery.workers_stopping()
        # The diagnosis needs the workers' stacks, which are gone once they have been stopped.
        self._monitor.investigator.capture_before_stop(self._state.pids, stop.kind)
        self._state.record_stop_time(time.time())
        # From the signal alone, a replica's workers could not tell a failure from a requested stop.
        self._link.set_stop_reason(LeaveReason.FAILED if stop.signal is None else LeaveReason.STOPPED)
        parts.CONSOLE.call(self._wait_log.reset)
        self._runner.stop(stop, began_at)


def _run_directory_specs(logs: DefaultLogsSpecs) -> DefaultLogsSpecs:
    """Return the ``DefaultLogsSpecs`` that determine the run directory.

    torch's ``LogsSpecs`` has no notion of a run directory, so the defaults are used in its place.
    """
    return DefaultLogsSpecs() if hasattr(logs, "reify") else logs
