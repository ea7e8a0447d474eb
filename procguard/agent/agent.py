"""``LocalElasticAgent``: runs the workers of one node until they succeed or fail permanently.

    agent = LocalElasticAgent(WorkerSpec("trainer", 4, entrypoint="python", args=("train.py",)))
    result = agent.run()

The calling thread takes events from a queue, passes them to ``core``, and performs the resulting effects.
Other threads only enqueue worker exits, membership changes and signals. Calls that may wait for other nodes
run on a separate thread.
"""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
import socket
import time
from collections.abc import Sequence
from dataclasses import replace
from math import inf
from queue import Empty, SimpleQueue
from typing import Any, Literal, Protocol
from uuid import uuid4

from procguard.agent import core
from procguard.agent.core import AgentCore, Ending, Outcome, Phase
from procguard.agent.diagnosis.investigator import Investigator, Stall
from procguard.agent.environment import SIGNALS, places
from procguard.agent.files.console import Console
from procguard.agent.files.event_lines import EventLines
from procguard.agent.files.logs import DefaultLogsSpecs, run_folder
from procguard.agent.files.run_record import RunFolder, RunRecord, left_runs
from procguard.agent.preparation import Preparation
from procguard.agent.readiness.readiness import Readiness
from procguard.agent.replicas.link import SupervisorLink
from procguard.agent.results import Ends
from procguard.agent.round_calls import RoundCalls
from procguard.agent.spec import DEFAULT_ROLE, Diagnosis, RunResult, WorkerGroup, WorkerSpec, WorkerState
from procguard.agent.standalone import StandaloneRendezvous
from procguard.agent.torch_compat.rendezvous import TorchRendezvous
from procguard.agent.warm.packages import package_patterns
from procguard.agent.warm.standby import Standby
from procguard.agent.watch.liveness import Hang, Liveness
from procguard.agent.watch.other_nodes import OtherNodes
from procguard.agent.watch.step_watch import StepWatch
from procguard.agent.worker_hook import WorkerHook
from procguard.agent.workers import OnAgentDeath, Workers, WorkerStart, local_rank_of
from procguard.client.rendezvous.rounds import Round
from procguard.errors import LighthouseUnreachable, NodeUnfit, SignalException, UsageError
from procguard.process.events import WorkerEnded, WorkerEvent, WorkerStarted
from procguard.process.exits import ExitKind, Stop, StopReason
from procguard.process.health.process_tree import owner_of
from procguard.process.stop_signals import stop_signals
from procguard.snapshots.keeper import SnapshotKeeper
from procguard.system.signals import signal_name, signal_number
from procguard.wire.messages import LeaveReason

_log = logging.getLogger(__name__)

STOP_SIGNALS = ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT")
WAITING_S, WAITING_AGAIN_S = 3.0, 60.0
_STATES = {ExitKind.CLEAN: "SUCCEEDED", ExitKind.OPERATOR: "TERMINATED"}
"""The event state for each kind of worker exit. Any other kind is FAILED."""


class HealthCheckServer(Protocol):
    """A user-provided server that runs for the lifetime of the agent."""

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
            next agent with the same run ID and log directory. Function workers are always killed.
        signals_to_handle: Signals that stop the agent. They are also sent to the workers.
        forward_signals: Signals that are sent to the workers without stopping the agent.
        progress_timeout: Seconds allowed between reported steps or collectives, or ``"auto"`` to derive
            the timeout from observed step times.
        stalled_restarts: Fail after this many consecutive restarts without a new step. 0 means no limit.
        node_check: A command to run before each attempt. If it fails, this node leaves the job.
        node_check_timeout: Seconds after which the node check is skipped with a warning.
        diagnosis: Load a hook into Python workers that reports their collectives, stacks and exceptions.
        warm_restart: Restart Python workers from a standby process that has imported their packages.
            A list names packages to preload in addition to those that are known to be safe.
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
    ) -> None:
        self._diagnoses, self._is_warm = diagnosis, bool(warm_restart)
        self._preloaded = package_patterns(warm_restart) if isinstance(warm_restart, Sequence) else ()
        self.diagnosis = Diagnosis()
        """The root cause across all nodes, after a failed run."""
        self._supervisor = SupervisorLink.take(os.environ)
        self._spec = spec
        self._layout = self._logs = logs_specs or DefaultLogsSpecs()
        if hasattr(self._layout, "reify"):  # torch's LogsSpecs places the workers' files itself
            self._logs = DefaultLogsSpecs()
        self._rendezvous = spec.rdzv_handler
        if hasattr(spec.rdzv_handler, "next_rendezvous"):
            self._rendezvous = TorchRendezvous(spec.rdzv_handler, spec.local_world_size, spec.max_restarts)
        self._barrier_timeout_s = exit_barrier_timeout
        self._prefix = log_line_prefix_template
        self._timeout_s = shutdown_timeout
        self._restart_timeout_s = shutdown_timeout if restart_timeout is None else restart_timeout
        self._health_check_server = health_check_server
        self._stuck_timeout_s = uninterruptible_state_timeout
        self._on_agent_death: OnAgentDeath = "kill" if callable(spec.entrypoint) else on_agent_death
        if self._on_agent_death == "keep" and not (run_id and self._logs.log_dir not in (None, os.devnull)):
            raise UsageError(
                "--on-agent-death keep requires --rdzv-id and --log-dir to find the workers again"
            )
        self._signal_names = ",".join(signals_to_handle)
        self._ending_signals = {signal_number(name, "signals_to_handle") for name in signals_to_handle}
        self._forwarded = {signal_number(name, "forward_signals") for name in forward_signals}
        self._steps = StepWatch(
            progress_timeout, stalled_restarts, follows_rollbacks=self._supervisor.is_present
        )
        self._in_vain = ""
        self._readiness = Readiness(node_check, node_check_timeout, os.environ)
        self._run_id = self._rendezvous.run_id if self._rendezvous else run_id or f"run-{uuid4().hex[:12]}"
        self._group = WorkerGroup(spec)
        self._core = AgentCore()
        self._inbox: SimpleQueue[core.Event | WorkerEvent | Hang | Stall] = SimpleQueue()
        self._outcome: Outcome | None = None
        self._ends = Ends()
        self._folder: RunFolder | None = None
        self._say_at = time.monotonic() + WAITING_S
        self._stopping = core.StopWorkers("")
        self._kill_at = -inf
        """When the stopping workers get SIGKILL, in monotonic seconds."""
        self._hostname = socket.gethostname()

    @property
    def outcome_text(self) -> str:
        """The reason the run finished."""
        return self._outcome.text if self._outcome else ""

    @property
    def told_to_all(self) -> str:
        """The job-wide failure reason, which may refer to another node."""
        return self._calls.over_because or self._in_vain

    @property
    def restart_count(self) -> int:
        """The number of restarts caused by worker failures on any node."""
        return self._ends.round.restart_count

    @property
    def finished(self) -> set[int]:
        """The global ranks that succeeded in the last round."""
        return {self._group.workers[local_rank].global_rank for local_rank in self._ends.finished}

    def get_worker_group(self, role: str = DEFAULT_ROLE) -> WorkerGroup:
        """Return this node's workers, with their ranks and state."""
        return self._group

    def run(self, role: str = DEFAULT_ROLE) -> RunResult:
        """Run the workers until they succeed or the restart limit is reached.

        Raises:
            SignalException: The agent received a stop signal and stopped its workers.
            UsageError: The workers cannot be started.
            NodeUnfit: This node cannot run the workers.
            ProcGuardError: The rendezvous failed.
        """
        with contextlib.ExitStack() as stack:
            left = self._open(stack)
            with stop_signals(self._signalled, self._ending_signals | self._forwarded):
                self._begin(left)
                while self._outcome is None:
                    self._look()
                    self._say_waiting()
                    say_in_s = max(0.0, self._say_at - time.monotonic())
                    timeout_s = min(self._steps.interval_s, say_in_s)
                    with contextlib.suppress(Empty):
                        self._take(self._inbox.get(timeout=timeout_s))
                self._finish(self._outcome)
            return self._result(self._outcome)

    # --- setup and shutdown ---

    def _open(self, stack: contextlib.ExitStack) -> RunRecord | None:
        """Create the agent's components. Return the record that a crashed agent left behind, if any."""
        spec = self._spec
        self._folder, left = next(left_runs(self._logs, self._run_id), (None, None))
        if self._folder is None and (path := run_folder(self._logs, self._run_id)):
            self._folder = RunFolder.hold(path)
        if self._folder:
            stack.callback(self._close_folder, self._folder)
        folder = self._folder.path if self._folder else None
        common = {"run_id": self._run_id, "role": spec.role, "entry_point": spec.get_entrypoint_name()}
        self._events = EventLines(folder, spec.event_log_handler, common)
        stack.callback(self._events.close)
        self._hook = WorkerHook(
            stack,
            diagnose=self._diagnoses,
            log_imports=self._is_warm,
            hosts_store=self._on_agent_death == "kill",
            interval_s=self._steps.interval_s,
        )
        self._steps.is_hooked = self._hook.is_running_in
        share = getattr(self._rendezvous, "share", None)
        self._investigator = Investigator(
            self._hook, self._steps, share, self._hostname, self._inbox.put, self._record
        )
        stack.callback(self._investigator.close)
        self._nodes = (
            stack.enter_context(contextlib.closing(OtherNodes(self._steps, share))) if share else None
        )
        self._snapshots = SnapshotKeeper()
        stack.callback(self._snapshots.close)  # after the workers have exited
        self._workers = Workers(folder, self._inbox.put, self._on_agent_death)
        stack.callback(self._workers.close)
        self._standby = Standby(self._hook, self._record, self._preloaded) if self._is_warm else None
        if self._standby:
            stack.callback(self._standby.close)
        self._console = Console(spec, self._prefix, self._hostname)
        stack.callback(self._console.close)
        self._live = Liveness(os.environ, folder, self._stuck_timeout_s, self._steps, self._inbox.put, stack)
        self._preparation = Preparation(spec, self._layout, folder, self._run_id, self._hook, stack)
        if self._health_check_server:
            self._health_check_server.start()
            stack.callback(self._health_check_server.stop)
        return left

    def _close_folder(self, folder: RunFolder) -> None:
        folder.close()
        if self._logs.log_dir is not None:
            return
        if self._logs.redirects:
            _log.warning("Worker output was written to %s", folder.path)
        has_files = any(folder.path.glob("attempt_*/*/*"))
        path_was_logged = _log.isEnabledFor(logging.INFO) or self._logs.redirects
        if not (has_files or path_was_logged or self._core.state is WorkerState.FAILED):
            shutil.rmtree(folder.path, ignore_errors=True)

    def _begin(self, left: RunRecord | None) -> None:
        adopted = self._adopt(left) if left else set()
        rendezvous = self._rendezvous or StandaloneRendezvous(
            self._run_id,
            self._spec.local_world_size,
            self._spec.max_restarts,
            name=self._hostname,
            first_round=left.round.number + 1 if left else 1,
            restart_count=self.restart_count,
        )
        self._calls = RoundCalls(rendezvous, self._readiness, self._inbox.put, self._events)
        self._step(core.Adopted(left.round, frozenset(adopted)) if left and adopted else core.Begun())

    def _adopt(self, left: RunRecord) -> set[int]:
        """Adopt the workers of a crashed agent, if any are alive and still fit this job.

        Return the local ranks that have not succeeded yet.
        """
        size = left.round.nodes[left.round.group_rank].local_world_size
        running = set(range(size)) - left.finished
        adopted = self._workers.adopt(running)
        if not adopted or size != self._spec.local_world_size or self._spec.rdzv_handler is not None:
            if adopted:
                _log.warning("Terminated %d workers left by a previous agent", len(adopted))
            self._workers.forget_all()
            while not self._inbox.empty():  # discard the events of the terminated workers
                self._inbox.get()
            return set()
        self._set_round(left.round)
        files = self._preparation.files(left.round)
        self._ends.begin(left.round, files)
        self._investigator.begin_round(left.round, self._group.workers)
        self._console.show(self._group.workers, files, from_end=True)
        _log.warning("Adopted %d workers from a previous agent", len(adopted))
        return running

    def _record(self, name: str, **fields: Any) -> None:
        self._events.write(name, "AGENT", **fields)

    def _look(self) -> None:
        self._live.look(self._pids())
        self._hook.repair()
        if self._core.phase in (Phase.RUNNING, Phase.FINISHED):
            self._investigator.look(self._pids())
            if self._nodes and len(self._ends.round.nodes) > 1:
                self._nodes.look(self._ends.round.number)
        self._supervisor.report(self._ends.round.number, self._steps.last_step)

    def _finish(self, outcome: Outcome) -> None:
        is_cut_off = isinstance(self._calls.error, LighthouseUnreachable)
        has_result = (
            outcome.ending is not Ending.SIGNALLED or self._snapshots.stop_requested
        ) and not is_cut_off
        self._supervisor.report(self._ends.round.number, self._steps.last_step, has_result=has_result)
        if outcome.ending is Ending.FAILED:
            is_known_to_all = bool(self._rendezvous and self._rendezvous.called_off())
            self.diagnosis = self._investigator.conclude(wait=is_known_to_all)
        self._events.status(self._core.state.name, reason=outcome.text)
        self._calls.end(outcome)
        self._console.end_round()

    def _result(self, outcome: Outcome) -> RunResult:
        self._group.state = self._core.state
        if outcome.signal is not None:
            raise SignalException(f"received {signal_name(outcome.signal)}", outcome.signal)
        if outcome.ending is Ending.NOT_STARTED:
            raise UsageError(outcome.text)
        if outcome.ending is Ending.NO_ROOM:
            raise NodeUnfit(f"this node is leaving the job: {outcome.text}")
        if self._calls.error is not None:
            raise self._calls.error
        result = self._ends.result(self._core.state, self._group.workers, self._hostname)
        for rank in result.failures.keys() - set(self.diagnosis.culprits) if self.diagnosis.culprits else ():
            result.failures[rank] = replace(result.failures[rank], is_secondary=True)
        for worker in self._group.workers:
            if worker.global_rank in result.return_values:
                result.return_values[worker.global_rank] = self._preparation.result(worker.local_rank)
        return result

    def _say_waiting(self) -> None:
        """Periodically log what the agent is waiting for."""
        now = time.monotonic()
        awaited = self._awaited(now)
        if not awaited:
            self._say_at = now + WAITING_S
        elif now >= self._say_at:
            self._say_at = now + WAITING_AGAIN_S
            _log.warning("Still waiting for %s", awaited)

    def _awaited(self, now: float) -> str:
        """Describe what the agent waits for: other nodes, or workers that are slow to exit."""
        if self._core.phase is Phase.JOINING and self._calls.is_joining:
            return f"a round of run {self._run_id!r} ({self._calls.waits_for()})"
        if now >= self._kill_at:
            return ""
        ranks = ", ".join(map(str, self._pids()))
        who = f"local rank {ranks}" if ranks else "child processes of the workers"
        often = "again" if self._stopping.signal else "twice"
        return (
            f"{who} to exit ({self._stopping.because}); sending SIGKILL in {self._kill_at - now:.0f} s, "
            f"or immediately if you press Ctrl-C {often}"
        )

    # --- events ---

    def _signalled(self, number: int) -> None:
        """Handle a signal. This runs on the signal thread."""
        if number in self._forwarded:
            self._workers.signal(number)
        else:
            self._inbox.put(core.Signalled(number))

    def _take(self, event: core.Event | WorkerEvent | Hang | Stall) -> None:
        if isinstance(event, WorkerEnded):
            self._ended(event)
        elif isinstance(event, WorkerStarted):
            worker = self._group.workers[local_rank_of(event.worker_id)]
            worker.id = event.pid
            self._ends.started(worker.local_rank, event.pid)
            self._events.status("START", worker)
        elif isinstance(event, Hang):
            self._hangs(event)
        elif isinstance(event, Stall):
            self._stalled(event)
        elif isinstance(event, core.Joined):
            self._joined(event)
        elif isinstance(event, core.Event):
            if isinstance(event, core.WorkersStopped):
                self._collect_exits()
            self._step(event)

    def _joined(self, event: core.Joined) -> None:
        ranks = {worker.id: worker.global_rank for worker in self._group.workers if worker.id}
        next_ranks = [worker.global_rank for worker in places(event.round, self._spec.local_world_size)]
        has_stepped = self._steps.last_step is not None
        self._live.begin_round()
        self._in_vain = self._steps.begin_round(event.round.restart_count, ranks, next_ranks)
        if self._ends.round.number and not self._in_vain:
            has_failed = event.round.restart_count > self.restart_count
            self._in_vain = self._supervisor.forbids_restart(has_stepped=has_stepped, has_failed=has_failed)
        self._step(core.NotJoined(self._in_vain, Ending.FAILED) if self._in_vain else event)

    def _collect_exits(self) -> None:
        """An exit that the agent forced after a timeout is not evidence against that rank."""
        failures, hung = self._ends.failures(self._group.workers, self._hostname), self._ends.hung_ranks
        own = {rank: failure for rank, failure in failures.items() if rank not in hung or failure.message}
        self._investigator.stop_ends(own, self._ends.finished - hung)

    def _stalled(self, stall: Stall) -> None:
        running = self._pids()
        if stall.round is not self._ends.round or self._core.phase is not Phase.RUNNING or not running:
            return
        blamed = [
            rank for rank in running if self._group.workers[rank].global_rank in stall.diagnosis.culprits
        ]
        for rank in blamed or running:
            self._ends.hangs(rank, stall.why, has_own_signal=False)
        first = min(blamed or running)
        path = self._ends.keep_stacks(first, "")
        text = "; ".join(part for part in (f"the workers {stall.why}", stall.diagnosis.summary) if part)
        _log.warning(
            "%s", f"{text}{f' (stacks: {path})' if path else ''}\n{stall.diagnosis.details}".rstrip()
        )
        self._step(core.WorkerHangs(first, text))

    def _ended(self, event: WorkerEnded) -> None:
        worker, exit_ = self._group.workers[local_rank_of(event.worker_id)], event.exit
        self._ends.ended(worker.local_rank, exit_, event.at)
        state = _STATES.get(exit_.kind, "FAILED")
        self._events.status(state, worker, exit_code=exit_.code, signal=exit_.signal, text=exit_.text)
        self._step(core.WorkerExited(worker.local_rank, exit_))
        self._write_record()

    def _hangs(self, hang: Hang) -> None:
        ranks = {pid: rank for rank, pid in self._pids().items()}
        rank = owner_of(hang.pid, ranks)
        if hang.timer is not None:
            fields = {"scope_id": hang.timer.scope, "expiration_time": hang.timer.expires_at}
            fields |= {"signal": hang.timer.signal, "worker_pid": hang.pid, "local_rank": rank}
            self._events.write("timer expired", "AGENT", **fields)
        if rank is None:  # it has exited in the meantime, or is not one of this agent's workers
            return
        path = self._ends.keep_stacks(rank, hang.stacks)
        if hang.why:
            _log.warning("local rank %d %s%s", rank, hang.why, f" (stacks: {path})" if path else "")
        if hang.is_only_told:
            return
        self._ends.hangs(rank, hang.why, has_own_signal=hang.timer is not None)
        if hang.timer is not None:
            self._investigator.stop_begins(self._pids(), hang.why, has_failed=True)
            self._workers.signal(hang.timer.signal, rank)
        self._step(core.WorkerHangs(rank, f"local rank {rank} {hang.why}", is_stuck=hang.is_stuck))

    def _step(self, event: core.Event) -> None:
        ends_round = (
            isinstance(event, (core.WorkerExited, core.CalledOff)) and self._core.phase is Phase.RUNNING
        )
        if (
            ends_round and self._snapshots.stop_requested
        ):  # the workers saved a checkpoint; do not restart them
            event = core.Signalled(signal_number("SIGTERM", "signal"))
        for effect in self._core.step(event):
            self._perform(effect)
        self._group.state = self._core.state

    # --- effects ---

    def _perform(self, effect: core.Effect) -> None:
        match effect:
            case core.Join():
                self._say_at = time.monotonic() + WAITING_S
                self._hook.end_round()
                self._calls.join()
            case core.StartWorkers():
                self._start(effect.round)
            case core.StopWorkers():
                self._stop(effect)
            case core.KillWorkers():
                # A scheduler signals both this agent and its supervisor, which forwards the signal.
                if not self._supervisor.is_present:
                    self._workers.kill(Stop(StopReason.SHUTDOWN, "the agent received a second stop signal"))
            case core.CountFailure():
                self._calls.count_failure(effect.text)
            case core.Leave():
                self._calls.leave()
            case core.AwaitOthers():
                self._collect_exits()
                self._calls.await_others(self._barrier_timeout_s)
            case core.Say():
                _log.warning("%s", effect.text)
            case core.End():
                self._outcome = effect.outcome

    def _stop(self, stop: core.StopWorkers) -> None:
        began_at = time.time()
        has_failed = self._core.state in (WorkerState.FAILED, WorkerState.UNHEALTHY)
        if stop.signal is None:
            self._investigator.stop_begins(self._pids(), stop.because, has_failed=has_failed)
        self._ends.stop_begins(time.time())
        self._supervisor.interrupt(LeaveReason.FAILED if stop.signal is None else LeaveReason.STOPPED)

        def stopped(unkillable: list[int]) -> None:
            self._kill_at = -inf
            self._events.status(
                "STOPPED", duration_ms=round((time.time() - began_at) * 1000, 3), because=stop.because
            )
            self._inbox.put(core.WorkersStopped(tuple(unkillable)))

        reason = StopReason.SHUTDOWN if stop.for_good else StopReason.RECOVERY
        timeout_s = self._timeout_s if stop.for_good else self._restart_timeout_s
        now = time.monotonic()
        self._stopping, self._say_at = stop, now + WAITING_S
        if now >= self._kill_at:  # a second stop does not extend the deadline
            self._kill_at = now + timeout_s
        self._snapshots.workers_stop(for_good=stop.for_good)
        self._workers.begin_stop(Stop(reason, stop.because), timeout_s, stopped, signal=stop.signal)

    # --- a round's workers ---

    def _start(self, round_: Round) -> None:
        self._console.end_round()
        before = self._ends.round
        self._events.begin_round(group_rank=round_.group_rank, agent_restarts=round_.restart_count)
        with self._events.duration("ASSIGN_WORKER_RANKS"):
            self._set_round(round_)
        files = self._preparation.files(round_)
        self._ends.begin(round_, files)
        self._hook.begin_round()
        self._supervisor.interrupt(None)
        self._investigator.begin_round(round_, self._group.workers)
        self._write_record()
        ranks = ", ".join(str(worker.global_rank) for worker in self._group.workers)
        where = f"; logs in {self._folder.path}" if self._folder else ""
        _log.info("Round %d: starting ranks %s%s", round_.number, ranks, where)
        if round_.restart_count > before.restart_count:
            limit = "" if self._supervisor.limits_restarts else f" of {self._spec.max_restarts}"
            _log.warning("Starting restart %d%s", round_.restart_count, limit)
        elif before.number:
            _log.warning("Restarting all workers (not counted toward --max-restarts)")
        given = self._calls.worker_environment
        if any(name in os.environ for name in given):  # the replicas have their own lighthouse or job ID
            given = {}
        variables = {SIGNALS: self._signal_names, **given, **self._live.worker_environment}
        variables |= self._snapshots.environment
        try:
            self._start_workers(self._preparation.starts(round_, self._group.workers, files, variables))
            self._console.show(self._group.workers, files)
        except UsageError as error:
            self._inbox.put(core.NotStarted(str(error)))
        except (NodeUnfit, OSError) as error:  # a directory that was just writable is a node problem
            self._inbox.put(core.NotStarted(str(error), Ending.NO_ROOM))

    def _start_workers(self, starts: Sequence[WorkerStart]) -> None:
        with self._standby.starting(starts) if self._standby else contextlib.nullcontext() as forker:
            self._workers.start(starts, forker)

    def _set_round(self, round_: Round) -> None:
        group = self._group
        group.workers = places(round_, self._spec.local_world_size)
        group.group_rank, group.group_world_size = round_.group_rank, len(round_.nodes)
        group.master_addr, group.master_port = round_.master_addr, round_.master_port

    def _pids(self) -> dict[int, int]:
        """Return the PIDs of the running workers by local rank."""
        ended = self._ends.ended_ranks
        return {
            one.local_rank: one.id for one in self._group.workers if one.id and one.local_rank not in ended
        }

    def _write_record(self) -> None:
        if self._folder and self._on_agent_death == "keep":
            self._folder.write(RunRecord(self._run_id, self._ends.round, self._ends.finished))
