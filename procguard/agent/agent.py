"""``LocalElasticAgent``: runs the workers of one node until they succeed or fail permanently.

    agent = LocalElasticAgent(WorkerSpec("trainer", 4, entrypoint="python", args=("train.py",)))
    result = agent.run()

``run`` is an event loop: it feeds queued events to the state machine in ``core``, and executes the resulting
actions. Background threads make the blocking rendezvous calls, and enqueue worker exits, membership changes
and signals.

A *round* is one attempt to run the workers, from a rendezvous until the workers exit or are stopped.
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections.abc import Sequence
from dataclasses import replace
from math import inf
from queue import Empty, Queue
from signal import SIGTERM
from typing import Literal, Protocol
from uuid import uuid4

from procguard.agent import core
from procguard.agent.checks.hardware import Hardware
from procguard.agent.checks.job_link import find_job
from procguard.agent.checks.node import NodeChecks
from procguard.agent.core import AgentCore, Outcome, OutcomeKind, Phase
from procguard.agent.diagnosis.investigator import Stall
from procguard.agent.environment import assign_ranks
from procguard.agent.files.event_lines import EventLines
from procguard.agent.files.logs import DefaultLogsSpecs
from procguard.agent.files.run_record import RunRecord, open_run_directory
from procguard.agent.hosting.thread import recording
from procguard.agent.link import STDERR_FD, GroupLink
from procguard.agent.narration.account import Account
from procguard.agent.preparation import Preparation
from procguard.agent.readiness import Readiness
from procguard.agent.results import RoundState
from procguard.agent.round_calls import RoundCalls
from procguard.agent.spec import (
    DEFAULT_ROLE,
    AgentOptions,
    Diagnosis,
    OnAgentDeath,
    RunResult,
    WorkerGroup,
    WorkerSpec,
    WorkerState,
)
from procguard.agent.standalone import StandaloneRendezvous
from procguard.agent.torch_compat.rendezvous import TorchRendezvous
from procguard.agent.warm.packages import package_patterns
from procguard.agent.warm.standby import Standby
from procguard.agent.watch.liveness import Hang
from procguard.agent.watch.step_watch import StepWatch
from procguard.agent.worker_monitor import WorkerMonitor
from procguard.agent.worker_runner import WorkerRunner
from procguard.agent.workers import local_rank_of
from procguard.aliases import keep_old_names
from procguard.client.rendezvous.lighthouse_rendezvous import LighthouseRendezvous
from procguard.client.rendezvous.rounds import Round
from procguard.env import CHECKPOINT_DIR
from procguard.errors import LighthouseUnreachable, NodeUnfit, SignalException, UsageError
from procguard.exit_codes import DONE, FAILED
from procguard.process.events import WorkerEnded, WorkerStarted
from procguard.process.exits import ExitKind, Stop, StopReason
from procguard.process.stop_signals import stop_signals
from procguard.system.signals import signal_name, signal_number
from procguard.wire.messages import LeaveReason

_log = logging.getLogger(__name__)

STOP_SIGNALS = ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT")
WAIT_LOG_DELAY_S, WAIT_LOG_INTERVAL_S = 3.0, 60.0
SAVE_DELAY_S = 5.0
"""A node that has waited this long for a round writes its newest snapshot to disk."""
_STATUS_BY_EXIT_KIND = {ExitKind.CLEAN: "SUCCEEDED", ExitKind.OPERATOR: "TERMINATED"}


class HealthCheckServer(Protocol):
    def start(self) -> None: ...

    def stop(self) -> None: ...


class LocalElasticAgent:
    """Start, monitor, and restart the workers of one node.

    Args:
        spec: The workers to run.
        logs_specs: Where worker output is written. torch's ``LogsSpecs`` objects are also accepted.
        start_method: Accepted for compatibility. Functions always run in a new interpreter, as with
            ``spawn``.
        exit_barrier_timeout: Seconds to wait for the other nodes after this node's workers succeed. If it
            expires, the result covers only this node. By default there is no limit.
        log_line_prefix_template: Prefix for teed lines. May contain ``${role_name}``, ``${rank}``,
            ``${local_rank}``, and ``${hostname}``.
        shutdown_timeout: Seconds between the stop signal and SIGKILL when the job exits.
        health_check_server: An object whose ``start()`` and ``stop()`` are called around the run.
        uninterruptible_state_timeout: Seconds a worker may stay in uninterruptible sleep. 0 means no limit.
        restart_timeout: Seconds between SIGTERM and SIGKILL on a restart. Defaults to ``shutdown_timeout``.
        run_id: The job ID, if ``spec`` has no rendezvous handler.
        on_agent_death: Whether to ``kill`` the workers if this process is killed, or ``keep`` them for the
            next agent with the same run ID and log directory. If the entrypoint is a function, the workers
            are always killed.
        signals_to_handle: Signals that stop the agent. They are also sent to the workers.
        forward_signals: Signals that are sent to the workers without stopping the agent.
        progress_timeout: Seconds allowed between reported steps or collectives, or ``"auto"`` to derive
            the timeout from observed step times.
        stalled_restarts: Fail after this many consecutive restarts without progress. 0 means no limit.
        node_check: A command to run before each attempt. If it fails, this node leaves the job.
        node_check_timeout: Seconds to wait for each node check before continuing with a warning.
        diagnosis: Load a hook into Python workers that reports their collectives, stacks and exceptions.
        warm_restart: Restart Python workers from a standby process that has already imported their packages.
            Packages that are known to be safe are preloaded. Pass a list of names to preload more.
        auto_prepare: Make the Transformers and Lightning trainers of Python workers fault tolerant.
        builtin_checks: Check the GPUs and the network before each attempt, and leave the job on a fault.
    """

    def __init__(
        self,
        spec: WorkerSpec,
        logs_specs: DefaultLogsSpecs | None = None,
        start_method: str = "spawn",
        exit_barrier_timeout: float = inf,
        log_line_prefix_template: str | None = None,
        shutdown_timeout: float = 30.0,
        health_check_server: HealthCheckServer | None = None,
        uninterruptible_state_timeout: float | None = None,
        *,
        restart_timeout: float | None = None,
        run_id: str | None = None,
        on_agent_death: OnAgentDeath = "kill",
        signals_to_handle: Sequence[str] = STOP_SIGNALS,
        forward_signals: Sequence[str] = (),
        progress_timeout: float | Literal["auto"] | None = None,
        stalled_restarts: int = 3,
        node_check: Sequence[str] = (),
        node_check_timeout: float = 30.0,
        diagnosis: bool = True,
        warm_restart: bool | Sequence[str] = False,
        auto_prepare: bool = False,
        builtin_checks: bool = True,
        _link: GroupLink | None = None,
        _standby: Standby | None = None,
    ) -> None:
        preload = package_patterns(warm_restart) if isinstance(warm_restart, Sequence) else ()
        self._options = AgentOptions(
            barrier_timeout_s=exit_barrier_timeout,
            shutdown_timeout_s=shutdown_timeout,
            restart_timeout_s=shutdown_timeout if restart_timeout is None else restart_timeout,
            stuck_timeout_s=uninterruptible_state_timeout,
            log_line_prefix_template=log_line_prefix_template,
            on_agent_death="kill" if callable(spec.entrypoint) else on_agent_death,
            signal_names=",".join(signals_to_handle),
            diagnosis_enabled=diagnosis,
            preload=preload if warm_restart else None,
            auto_prepare=auto_prepare,
        )
        self.diagnosis = Diagnosis()
        """The root cause across all nodes, after a failed run."""
        self._link, self._standby = _link or GroupLink(), _standby
        environment = self._link.environment
        self._logs, self._health_check_server = logs_specs or DefaultLogsSpecs(), health_check_server
        has_log_dir = _run_directory_specs(self._logs).log_dir not in (None, os.devnull)
        if self._options.on_agent_death == "keep" and not (run_id and has_log_dir):
            raise UsageError(
                "--on-agent-death keep requires --rdzv-id and --log-dir to find the workers again"
            )
        self._rendezvous = spec.rdzv_handler
        if hasattr(spec.rdzv_handler, "next_rendezvous"):
            self._rendezvous = TorchRendezvous(spec.rdzv_handler, spec.local_world_size, spec.max_restarts)
        self._run_id = self._rendezvous.run_id if self._rendezvous else run_id or f"run-{uuid4().hex[:12]}"
        self._is_forwarded = {signal_number(name, "signals_to_handle"): False for name in signals_to_handle}
        self._is_forwarded |= {signal_number(name, "forward_signals"): True for name in forward_signals}
        """Maps each handled signal to True if it is forwarded to the workers without stopping the agent."""
        self._step_watch = StepWatch(
            progress_timeout, stalled_restarts, allow_rollback=bool(self._link.replica)
        )
        self._step_watch.restart_obstacle = self._restart_obstacle
        self._readiness = Readiness(node_check, node_check_timeout, environment)
        self._hardware = None
        if builtin_checks:
            self._hardware = Hardware(
                environment, spec.local_world_size, self._readiness.commands, node_check_timeout
            )
        self._state, self._core = RoundState(WorkerGroup(spec)), AgentCore()
        self._inbox: Queue[object] = Queue()
        self._outcome: Outcome | None = None
        self._no_restart_reason = ""
        self._save_at = inf
        self._log_wait_at = time.monotonic() + WAIT_LOG_DELAY_S

    @property
    def outcome_text(self) -> str:
        """The reason the run finished."""
        return self._outcome.text if self._outcome else ""

    @property
    def failure_message(self) -> str:
        """The reason for the job's failure, which may refer to another node. Empty if none is known."""
        return self._calls.failure_reason or self._no_restart_reason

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
            record = self._open(stack)
            with stop_signals(self._on_signal, self._is_forwarded):
                self._link.receive_signals(self._on_signal)
                self._begin(record)
                while self._outcome is None:
                    self._monitor.check(is_round_active=self._core.phase in (Phase.RUNNING, Phase.FINISHED))
                    self._link.report(self._state.round.number, self._step_watch.last_step)
                    timeout_s = min(
                        self._step_watch.interval_s, self._log_long_wait(), self._save_if_waiting()
                    )
                    with contextlib.suppress(Empty):
                        self._handle(self._inbox.get(timeout=timeout_s))
                self._finish(self._outcome)
            return self._result(self._outcome)

    # --- setup and shutdown ---

    def _open(self, stack: contextlib.ExitStack) -> RunRecord | None:
        """Create the agent's components. Return the saved state of a previous agent that crashed, if any."""
        options, state, spec, post = self._options, self._state, self._state.group.spec, self._inbox.put
        self._directory, record = stack.enter_context(
            open_run_directory(
                _run_directory_specs(self._logs), self._run_id, lambda: self._core.state is WorkerState.FAILED
            )
        )
        directory = self._directory.path if self._directory else None
        common = {"run_id": self._run_id, "role": spec.role, "entry_point": spec.get_entrypoint_name()}
        console_fd = self._link.streams[STDERR_FD] if spec.event_log_handler == "console" else None
        events = self._events = EventLines(directory, console_fd, common)
        stack.callback(events.close)
        self._account = Account.current()
        if not self._link.replica:
            self._account.recorder = stack.enter_context(
                recording(
                    str(CHECKPOINT_DIR.read(self._link.environment) or ""),
                    is_writer=lambda: state.round.number > 0 and state.round.group_rank == 0,
                )
            )
        exchange_values = getattr(self._rendezvous, "exchange_values", None)
        self._monitor = WorkerMonitor(
            options,
            state,
            self._step_watch,
            directory,
            exchange_values,
            events,
            post,
            self._account,
            self._link.environment,
            stack,
        )
        preparation = Preparation(
            spec, self._logs, directory, self._run_id, self._monitor.hook, self._link, stack
        )
        self._runner = WorkerRunner(options, state, preparation, events, post, self._standby, stack)
        if self._health_check_server:
            self._health_check_server.start()
            stack.callback(self._health_check_server.stop)
        return record

    def _begin(self, record: RunRecord | None) -> None:
        event: core.Event = core.Ready()
        if record and (running := self._runner.adopt(record)):
            self._monitor.begin_round()
            self._monitor.witness.running()
            event = core.Adopted(record.round, running)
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
        self._calls = RoundCalls(
            rendezvous, self._readiness, self._inbox.put, self._events, self._node_checks()
        )
        self._step(event)

    def _node_checks(self) -> NodeChecks | None:
        if self._hardware is None:
            return None
        rendezvous = self._rendezvous if isinstance(self._rendezvous, LighthouseRendezvous) else None
        job, investigator = find_job(rendezvous, self._link), self._monitor.investigator
        return NodeChecks(
            self._hardware, self._readiness.commands, job, rendezvous, investigator.lacks_culprit
        )

    def _finish(self, outcome: Outcome) -> None:
        is_interrupted = outcome.ending is OutcomeKind.SIGNALED and not self._runner.snapshots.stop_requested
        has_final_result = not (is_interrupted or isinstance(self._calls.error, LighthouseUnreachable))
        self._link.report(
            self._state.round.number, self._step_watch.last_step, has_final_result=has_final_result
        )
        if outcome.ending is OutcomeKind.FAILED:
            is_known_to_all = bool(self._rendezvous and self._rendezvous.cancel_reason())
            self.diagnosis = self._monitor.investigator.conclude(wait=is_known_to_all)
            self._monitor.witness.diagnosed(self.diagnosis, is_final=True)
        self._events.status(self._core.state.name, reason=outcome.text)
        self._runner.snapshots.before_leaving()
        self._calls.end(outcome)
        self._runner.console.end_round()
        self._monitor.witness.end(has_error_report=outcome.ending in (OutcomeKind.FAILED, OutcomeKind.UNFIT))
        self._account.is_stopped = outcome.signal is not None
        self._account.finish_report(DONE if outcome.ending is OutcomeKind.SUCCEEDED else FAILED)

    def _result(self, outcome: Outcome) -> RunResult:
        if outcome.signal is not None:
            raise SignalException(f"received {signal_name(outcome.signal)}", outcome.signal)
        if outcome.ending is OutcomeKind.NOT_STARTED:
            raise UsageError(outcome.text)
        if outcome.ending is OutcomeKind.NO_RESOURCES:
            raise NodeUnfit(f"this node is leaving the job: {outcome.text}")
        if self._calls.error is not None:
            raise self._calls.error
        result = self._state.result(self._core.state)
        for rank in result.failures.keys() - set(self.diagnosis.culprits) if self.diagnosis.culprits else ():
            result.failures[rank] = replace(result.failures[rank], is_secondary=True)
        for worker in self._state.group.workers:
            if worker.global_rank in result.return_values:
                result.return_values[worker.global_rank] = self._runner.preparation.result(worker.local_rank)
        return result

    def _log_long_wait(self) -> float:
        """Periodically log what the agent is blocked on. Return the seconds until the next check is due."""
        now, awaited = time.monotonic(), self._runner.describe_pending_stop()
        if self._core.phase is Phase.JOINING and self._calls.is_joining:
            awaited = f"a round of run {self._run_id!r} ({self._calls.wait_reason()})"
        if not awaited:
            self._log_wait_at = now + WAIT_LOG_DELAY_S
        elif now >= self._log_wait_at:
            self._log_wait_at = now + WAIT_LOG_INTERVAL_S
            _log.warning("Still waiting for %s", awaited)
        return self._log_wait_at - now

    def _save_if_waiting(self) -> float:
        """Save the newest snapshot if no round forms. Return the seconds until the next check is due."""
        if self._core.phase is not Phase.JOINING:
            return inf
        if (left_s := self._save_at - time.monotonic()) > 0:
            return left_s
        self._save_at = inf
        self._runner.snapshots.save()
        return inf

    def _write_record(self) -> None:
        if self._directory and self._options.on_agent_death == "keep":
            self._directory.write(RunRecord(self._run_id, self._state.round, self._state.finished))

    # --- events ---

    def _on_signal(self, number: int) -> None:
        """Runs on the signal-handling thread."""
        if self._is_forwarded.get(number):
            self._runner.workers.signal(number)
        else:
            self._inbox.put(core.Signaled(number))

    def _handle(self, event: object) -> None:
        match event:
            case WorkerStarted():
                worker = self._state.group.workers[local_rank_of(event.worker_id)]
                worker.id = event.pid
                self._events.status("START", worker)
                self._monitor.witness.running()
            case WorkerEnded():
                worker, exit_ = self._state.group.workers[local_rank_of(event.worker_id)], event.exit
                self._state.record_exit(worker.local_rank, exit_, event.at)
                status = _STATUS_BY_EXIT_KIND.get(exit_.kind, "FAILED")
                self._events.status(
                    status, worker, exit_code=exit_.code, signal=exit_.signal, text=exit_.text
                )
                self._step(core.WorkerExited(worker.local_rank, exit_))
                self._write_record()
            case Hang():
                self._handle(self._monitor.on_hang(event, self._runner.workers))
            case Stall() if self._core.phase is Phase.RUNNING:
                self._handle(self._monitor.on_stall(event))
            case core.Joined():
                reason = self._no_restart_reason = self._check_restart(event.round)
                self._step(core.NotJoined(reason, OutcomeKind.FAILED) if reason else event)
            case core.WorkersStopped():
                self._monitor.record_exits()
                if self._core.state in (WorkerState.FAILED, WorkerState.UNHEALTHY):
                    self._monitor.witness.failed()
                self._step(event)
            case core.Signaled():
                self._account.stop(event.number)
                self._step(event)
            case Diagnosis():
                self._monitor.witness.diagnosed(event)
            case _ if isinstance(event, core.Event):
                self._step(event)

    def _check_restart(self, round_: Round) -> str:
        """Reset the hang timers. If the new round must not start, return the reason."""
        group, has_stepped = self._state.group, self._step_watch.last_step is not None
        ranks = {worker.id: worker.global_rank for worker in group.workers if worker.id}
        next_ranks = [worker.global_rank for worker in assign_ranks(round_, group.spec.local_world_size)]
        self._monitor.liveness.begin_round()
        reason = self._step_watch.begin_round(round_.restart_count, ranks, next_ranks)
        if reason or not self._state.round.number:
            return reason
        has_failed = round_.restart_count > self.restart_count
        return self._link.forbids_restart(has_stepped=has_stepped, has_failed=has_failed)

    def _restart_obstacle(self, has_stepped: bool) -> str:
        """Return why stopping workers that only seem to hang could fail the job, or an empty string."""
        if self._link.has_job_ended:
            return "the job has ended"
        is_at_limit = self.restart_count >= self._state.group.spec.max_restarts
        has_budget = self._link.has_restart_left(has_stepped=has_stepped)
        if is_at_limit or not has_budget or self._lacks_snapshot(has_stepped):
            return "--max-restarts allows no further restart"
        if not self._options.diagnosis_enabled:
            return "--diagnosis is off"
        if isinstance(self._rendezvous, TorchRendezvous) and len(self._state.round.nodes) > 1:
            return "this --rdzv-backend does not report the progress of other nodes"
        return ""

    def _lacks_snapshot(self, has_stepped: bool) -> bool:
        """Return whether a restart that the user did not ask for would train from the beginning."""
        if not self._link.restarts_need_snapshot or self._state.round.number > 1:
            return False
        return not self._runner.snapshots.has_saved(has_stepped=has_stepped)

    def _step(self, event: core.Event) -> None:
        ends_round = isinstance(event, (core.WorkerExited, core.RoundCanceled))
        if ends_round and self._core.phase is Phase.RUNNING and self._runner.snapshots.stop_requested:
            # The workers are exiting because a stop was requested, so do not restart them.
            event = core.Signaled(int(SIGTERM))
        if isinstance(event, core.RoundCanceled) and self._core.phase in (Phase.RUNNING, Phase.FINISHED):
            self._monitor.witness.canceled(event.why)
        for effect in self._core.step(event):
            self._perform(effect)
        self._state.group.state = self._core.state

    # --- effects ---

    def _perform(self, effect: core.Effect) -> None:
        match effect:
            case core.Join():
                self._log_wait_at = time.monotonic() + WAIT_LOG_DELAY_S
                self._save_at = time.monotonic() + SAVE_DELAY_S
                self._monitor.hook.end_round()
                self._calls.join()
            case core.StartWorkers():
                self._start(effect.round)
            case core.StopWorkers():
                self._stop(effect)
            case core.KillWorkers() if not self._link.replica:
                # A second stop signal normally kills the workers. A replica's agent may get one signal
                # twice, so the launcher counts the signals instead.
                self._runner.workers.kill(
                    Stop(StopReason.SHUTDOWN, "the agent received a second stop signal")
                )
            case core.ReportFailure() if self._lacks_snapshot(self._step_watch.last_step is not None):
                self._inbox.put(core.FailureReported(may_restart=False))
            case core.ReportFailure():
                self._calls.report_failure(effect.text)
            case core.Leave():
                self._runner.snapshots.before_leaving()
                self._calls.leave()
            case core.AwaitOthers():
                self._monitor.record_exits()
                self._calls.await_others(self._options.barrier_timeout_s)
            case core.Log():
                _log.info("%s", effect.text)
            case core.End():
                self._outcome = effect.outcome

    def _start(self, round_: Round) -> None:
        self._runner.begin_round(round_)
        self._monitor.begin_round()
        self._link.set_stop_reason(None)
        self._write_record()
        self._runner.start(self._calls.worker_environment, self._monitor.liveness.worker_environment)

    def _stop(self, stop: core.StopWorkers) -> None:
        began_at = time.time()
        if stop.signal is None:
            has_failed = self._core.state in (WorkerState.FAILED, WorkerState.UNHEALTHY)
            self._monitor.investigator.capture_before_stop(
                self._state.pids, stop.reason, has_failed=has_failed
            )
        self._state.record_stop_time(time.time())
        self._link.set_stop_reason(LeaveReason.FAILED if stop.signal is None else LeaveReason.STOPPED)
        self._log_wait_at = time.monotonic() + WAIT_LOG_DELAY_S
        self._runner.stop(stop, began_at)


def _run_directory_specs(logs: DefaultLogsSpecs) -> DefaultLogsSpecs:
    """Return the ``DefaultLogsSpecs`` that determine the run directory.

    torch's ``LogsSpecs`` has no notion of a run directory, so the defaults are used in its place.
    """
    return DefaultLogsSpecs() if hasattr(logs, "reify") else logs


keep_old_names(__name__)
