"""Starts, adopts and stops the agent's workers in each rendezvous round, and displays their output.

``GroupLoop`` calls ``WorkerRunner`` to perform its state machine's effects on the workers. The runner also
owns what outlives a round: the snapshots in memory, and the standby from which a warm restart forks the
workers.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from math import inf
from signal import SIGINT

from procguard.agent.group import blocked_workers, messages
from procguard.agent.plan import JobPlan
from procguard.agent.workers.environment import SIGNALS_VARIABLE
from procguard.agent.workers.event_lines import EventLines
from procguard.agent.workers.output import WorkerOutput
from procguard.agent.workers.preparation import Preparation
from procguard.agent.workers.processes import Workers, WorkerStart
from procguard.agent.workers.results import RoundState
from procguard.agent.workers.run_record import RunRecord
from procguard.agent.workers.standby import Standby
from procguard.agent.workers.warm_restarts import WarmRestarts
from procguard.client.rendezvous.rounds import Round
from procguard.containment.essential import Agent, essential_threads
from procguard.containment.parts import STANDBY
from procguard.env import HAS_STATE
from procguard.errors import NodeUnfit, UsageError
from procguard.exit_codes import USAGE
from procguard.process.exits import Exit, ExitKind, Stop, StopReason
from procguard.snapshots.keeper import SnapshotKeeper
from procguard.system.text import printable
from procguard.wire.recovery_messages import Decision

_log = logging.getLogger(__name__)

DRAIN_TIMEOUT_S = 300.0
"""The least time that workers get to complete and save their step, when a node is drained."""


class WorkerRunner:
    """Runs the agent's worker processes.

    Args:
        post: Passes an event to the agent's thread.
        stack: Closing it stops the workers and releases all resources.
    """

    def __init__(
        self,
        plan: JobPlan,
        state: RoundState,
        preparation: Preparation,
        events: EventLines,
        post: Callable[[object], None],
        stack: ExitStack,
    ) -> None:
        self._plan = plan
        self._state = state
        self.preparation = preparation
        self._events = events
        self._post = post
        link = preparation.link
        # Holds the workers' in-memory checkpoints, so it must outlive the workers
        self.snapshots = SnapshotKeeper(plan.shutdown_timeout)
        stack.enter_context(essential_threads.serving(Agent(post, self.snapshots.finish_writing)))
        stack.callback(self._close_snapshots)
        self.workers = stack.enter_context(
            closing(Workers(preparation.directory, post, plan.on_agent_death, link))
        )
        self.warm: WarmRestarts | None = None
        self.output = stack.enter_context(
            closing(
                WorkerOutput(state.group.spec, plan.log_line_prefix_template, state.hostname, link.streams)
            )
        )
        self._stop = messages.StopWorkers("")
        self._grace_ends_at = -inf
        """The monotonic time at which a stop in progress escalates to SIGKILL."""
        self._first_sigkill_at = inf
        """The earliest monotonic time at which the launcher may have sent SIGKILL in this round."""

    def _close_snapshots(self) -> None:
        """Close the snapshot server, and pass the step at which a relaunch would resume to the console."""
        snapshots = self.snapshots
        console = self.preparation.link.console
        newest = snapshots.newest_snapshot()
        snapshots.close()
        # ``relaunch_step`` is set only if the newest snapshot could not be written. It counts within the
        # script's current training, while the console counts the steps of all its trainings.
        if snapshots.relaunch_step is not None and snapshots.training is not None:
            console.relaunch_step = snapshots.training.earlier_steps + snapshots.relaunch_step
        elif newest is not None and not self._state.was_spare:
            console.saved_step, _ = newest

    def use_standby(self, standby: Standby | None, preload: tuple[str, ...], stack: ExitStack) -> None:
        """Fork the workers from a process that has imported their packages. A spare already has one."""
        spec = self._state.group.spec
        environment = self.preparation.link.environment
        command = () if callable(spec.entrypoint) else tuple(map(str, (spec.entrypoint, *spec.args)))
        standby = standby or Standby(
            command, preload, environment, is_default=self._plan.warm_restart is None
        )
        stack.callback(standby.close)
        standby.attach(self.preparation.hook, self._events.write, environment)
        self.warm = WarmRestarts(self._plan, standby, self.preparation.hook, self.snapshots)

    def adopt(self, record: RunRecord) -> frozenset[int]:
        """Adopt the workers of a crashed agent, and return the local ranks that have not succeeded yet.

        If the local world size has changed or the ``WorkerSpec`` has a ``rdzv_handler``, the workers are
        terminated instead: adoption supports only an unchanged job on a single node. The result is empty if
        no worker was adopted.
        """
        spec = self._state.group.spec
        round_ = record.round
        size = round_.nodes[round_.group_rank].local_world_size
        running = frozenset(range(size)) - record.finished
        adopted = self.workers.adopt(running)
        if not adopted or size != spec.local_world_size or spec.rdzv_handler is not None:
            if adopted:
                _log.warning("Terminated %d workers left by a previous agent", len(adopted))
            self.workers.terminate_adopted()
            return frozenset()
        self._state.begin(round_, self.preparation.files(round_))
        self.output.show(self._state.group.workers, self._state.files, from_end=True)
        _log.warning("Adopted %d workers from a previous agent", len(adopted))
        return running

    def begin_round(self, round_: Round) -> None:
        """Flush the previous round's output, and assign the workers their ranks and log files."""
        self.output.end_round()
        self.snapshots.has_begun_resume = False
        self._first_sigkill_at = inf
        self._events.begin_round(group_rank=round_.group_rank, agent_restarts=round_.restart_count)
        with self._events.duration("ASSIGN_WORKER_RANKS"):
            self._state.begin(round_, self.preparation.files(round_))
        ranks = ", ".join(str(worker.global_rank) for worker in self._state.group.workers)
        where = f"; logs in {self.preparation.directory}" if self.preparation.directory else ""
        _log.info("Round %d: starting ranks %s%s", round_.number, ranks, where)

    def start(self, rendezvous_env: Mapping[str, str], monitor_env: Mapping[str, str]) -> None:
        """Start the workers with these extra environment variables. Post ``NotStarted`` on failure."""
        # ``rendezvous_env`` holds the lighthouse (quorum server) address and the job ID, which are only valid
        # as a pair. If the user has set either environment variable, override neither.
        if any(name in self.preparation.link.environment for name in rendezvous_env):
            rendezvous_env = {}
        variables = {SIGNALS_VARIABLE: self._plan.signals_to_handle, **rendezvous_env, **monitor_env}
        variables |= self.snapshots.environment
        decision = self._state.round.decision or Decision()
        # A former spare knows of the job's steps only from the decision.
        if decision.history.highest_step is not None or self.snapshots.has_saved(has_stepped=False):
            variables[HAS_STATE.name] = "1"
        workers = self._state.group.workers
        files = self._state.files
        try:
            starts = self.preparation.prepare_workers(self._state.round, workers, files, variables)
            self._start_processes(starts, decision)
            self.snapshots.measure_memory(lambda: list(self._state.pids.values()))
            self.output.show(workers, files)
        except UsageError as error:
            self._post(messages.NotStarted(str(error)))
        # The log directory was writable earlier, so a failure to open the logs suggests a faulty node.
        except (NodeUnfit, OSError) as error:
            self._post(messages.NotStarted(str(error), messages.OutcomeKind.NO_RESOURCES))

    def _start_processes(self, starts: Sequence[WorkerStart], decision: Decision) -> None:
        """Fork the workers from the standby, or start them cold if it has an error."""
        forking = ExitStack()
        forker = None
        if self.warm:
            with STANDBY:
                forker = forking.enter_context(self.warm.starting(starts, decision))
        try:
            self.workers.start(starts, forker)
        finally:
            STANDBY.call(forking.close)

    def stop(self, stop: messages.StopWorkers, began_at: float) -> None:
        """Signal the workers, and post ``WorkersStopped`` once they exit. ``began_at`` is Unix time."""

        def on_stopped(unkillable: list[int]) -> None:
            self._grace_ends_at = -inf
            duration_ms = round((time.time() - began_at) * 1000, 3)
            self._events.status("STOPPED", duration_ms=duration_ms, because=stop.reason)
            self._post(messages.WorkersStopped(tuple(unkillable)))

        reason = StopReason.SHUTDOWN if stop.is_final else StopReason.RECOVERY
        timeout_s = self._plan.restart_timeout
        if stop.is_final or timeout_s is None:
            timeout_s = self._plan.shutdown_timeout
        if stop.awaits_step:
            timeout_s = max(self._plan.shutdown_timeout, DRAIN_TIMEOUT_S)
        self._stop = stop
        now = time.monotonic()
        if now >= self._grace_ends_at:  # a repeated stop request does not postpone SIGKILL
            self._grace_ends_at = now + timeout_s
        self._first_sigkill_at = min(self._first_sigkill_at, now + timeout_s)
        # Before a restart, this keeps the workers from taking the signal for a preemption and saving a
        # checkpoint. In a drain (``awaits_step``), they must finish and save their step.
        if not (stop.awaits_step or stop.is_final):
            pids = self._state.pids.values()
            blocked_workers.kill_after_grace(pids, self.snapshots.restart_graces, self._note_kill)
        if not stop.awaits_step:
            self.snapshots.before_workers_stop(is_final=stop.is_final)
        self.workers.begin_stop(Stop(reason, stop.reason), timeout_s, on_stopped, signal=stop.signal)

    def complete_exit(self, local_rank: int, exit_: Exit) -> Exit:
        """Do what a worker has deferred until its success, and return the exit that results."""
        if exit_.kind is ExitKind.CLEAN:
            for action in self.preparation.hook.deferred(local_rank):
                if action.error:
                    _log.error("%s", printable(action.error))
                    return Exit(ExitKind.ERROR, USAGE, text=f"exit code {USAGE}")
                if action.file:
                    self.snapshots.write_on_success(*action.file)
        return exit_

    def kill(self) -> None:
        self._note_kill()
        self.workers.kill(Stop(StopReason.SHUTDOWN, "the agent received a second stop signal"))

    def _note_kill(self) -> None:
        self._first_sigkill_at = time.monotonic()

    @property
    def has_killed(self) -> bool:
        """Whether a worker's SIGKILL in this round may have come from the launcher."""
        return time.monotonic() >= self._first_sigkill_at

    def describe_pending_stop(self) -> str:
        """Describe the workers that have yet to exit. Return "" if no stop is in progress."""
        if (left_s := self._grace_ends_at - time.monotonic()) <= 0:
            return ""
        ranks = ", ".join(map(str, self._state.pids))
        remaining = f"local rank {ranks}" if ranks else "child processes of the workers"
        shortcut = f"if you press Ctrl-C {'again' if self._stop.signal else 'twice'}"
        if self._stop.signal not in (None, SIGINT):
            shortcut = "on a second signal"
        return (
            f"{remaining} to exit ({self._stop.reason}); sending SIGKILL in {left_s:.0f} s, "
            f"or immediately {shortcut}"
        )
