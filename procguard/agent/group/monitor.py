"""Detects hung workers for the agent, and collects their stacks and exits for root cause analysis.

A *round* is one attempt to run the workers on all nodes. ``WorkerMonitor`` connects the detectors in
``agent.hangs`` to ``GroupLoop``. They post a ``Hang`` if one worker exceeds a timeout, and a ``Stall`` if the
whole world makes no progress. This module turns both into the state machine's ``WorkerHangs``.

- ``hook`` is the code inside each worker that reports its collectives, stacks and exceptions.
- ``liveness`` passes the workers' reports to the detector, ``hangs``. It posts a ``Hang`` for an expired
  torchelastic timer, or for a worker that is stuck in the kernel.
- ``hangs`` measures the time without progress. ``IdleTimeExchange`` adds the progress of other nodes.
- ``investigator`` turns the detector's alerts into a ``Stall``, and finds the culprit.
- ``WorldWatch`` proves a deadlock before any timeout expires, and finds slow ranks. It runs only in a job
  without replicas.
- ``reporter`` informs the console and the job's report.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from queue import SimpleQueue

from procguard.agent.group import messages
from procguard.agent.group.events import EventReporter
from procguard.agent.group.idle_times import IDLE_REPORT, IdleTimeExchange  # noqa: F401 - its released path
from procguard.agent.hangs.collector import ExchangeFn
from procguard.agent.hangs.investigator import Investigator, Stall
from procguard.agent.hangs.liveness import Hang, Liveness, SharedDetector
from procguard.agent.hangs.world_watch import Straggling, WorldWatch
from procguard.agent.link import GroupLink
from procguard.agent.plan import JobPlan
from procguard.agent.workers.event_lines import EventLines
from procguard.agent.workers.hook import WorkerHook
from procguard.agent.workers.processes import Workers
from procguard.agent.workers.prompts import Prompts
from procguard.agent.workers.results import RoundState
from procguard.agent.workers.warm_policy import uses_standby
from procguard.process.health.process_tree import owner_of
from procguard.report.console.launch import log_lines
from procguard.report.console.wording import event_line
from procguard.report.facts import Awaited
from procguard.wire.rendezvous_messages import CancelKind, FailureOrigin

_log = logging.getLogger(__name__)

STRAGGLER_HINT = "It stays in the job; `procguard drain` moves a host's ranks to a spare"


class WorkerMonitor:
    """Monitors one node's workers. Call it only from the agent's thread.

    Args:
        directory: The job's log directory, if there is one.
        exchange_values: Publishes this node's value and returns those of all nodes. None if the rendezvous
            backend cannot do this.
        post: Queues an event for the agent's thread, which passes it to ``on_hang`` or ``on_stall``.
    """

    def __init__(
        self,
        plan: JobPlan,
        state: RoundState,
        hangs: SharedDetector,
        directory: Path | None,
        exchange_values: ExchangeFn | None,
        events: EventLines,
        post: Callable[[object], None],
        link: GroupLink,
        stack: ExitStack,
    ) -> None:
        self._state = state
        self._events = events
        self._hangs = hangs
        self._console = link.console
        self.hook = WorkerHook(
            stack,
            diagnose=plan.diagnosis,
            log_imports=uses_standby(plan),
            hosts_store=plan.on_agent_death == "kill",
            interval_s=hangs.interval_s,
            auto_prepare=plan.auto_prepare,
            reports_updates=bool(plan.checkpoint_dir and not plan.replicas),
        )
        self.prompts = Prompts(self.hook.directory)
        link.console.has_peers = plan.max_nodes > 1
        self.reporter = EventReporter(link.console, state, hangs, self.hook)
        self.investigator = Investigator(
            self.hook, hangs, exchange_values, state.hostname, post, events.write
        )
        stack.callback(self.investigator.close)
        self._idle_time_exchange = (
            stack.enter_context(closing(IdleTimeExchange(hangs, exchange_values)))
            if exchange_values
            else None
        )
        self.liveness = Liveness(link.environment, directory, plan.stuck_timeout_s, hangs, post, stack)
        self._straggling: SimpleQueue[Straggling] = SimpleQueue()
        self._world: WorldWatch | None = None
        if plan.diagnosis and not plan.replicas:
            self._world = WorldWatch(self.hook, hangs, exchange_values, post, self._straggling.put)
            stack.callback(self._world.close)

    def begin_round(self) -> None:
        self.reporter.poll()
        self.hook.begin_round()
        self.reporter.starting()
        self.investigator.begin_round(self._state.round, self._state.group.workers)
        if self._world:
            self._world.begin_round(self._state.round, self._state.group.workers, self._state.hostname)

    def check(self, *, is_round_active: bool) -> None:
        """Poll all detectors. Call this periodically."""
        if self.prompts.is_open():
            with self._hangs as detector:
                detector.reset_idle_time()
        self.liveness.check(self._state.pids)
        self.hook.repair()
        self.reporter.poll()
        if is_round_active:
            self.investigator.check(self._state.pids)
            if self._idle_time_exchange and len(self._state.round.nodes) > 1:
                self._idle_time_exchange.check(self._state.round.number)
            if self._world:
                self._world.check(self._state.pids)

    def report_stragglers(self) -> None:
        while not self._straggling.empty():
            lines, summary, lost_s = self._straggling.get()
            log_lines(event_line(self._hangs.last_step, line, STRAGGLER_HINT) for line in lines)
            self.reporter.straggled(summary, lost_s)

    def awaited(self) -> Awaited | None:
        """Return the rank that the others are waiting for. Thread-safe."""
        return self._world.awaited() if self._world and self._state.pids else None

    def on_hang(self, hang: Hang, workers: Workers) -> messages.WorkerHangs | None:
        """Handle the timeout of a single worker.

        Return an event for the agent, unless a warning is enough or the process belongs to no running worker.

        If the timeout is a timer set with torch's ``FileTimerClient``, also send the worker that timer's
        signal.
        """
        rank = owner_of(hang.pid, {pid: rank for rank, pid in self._state.pids.items()})
        if hang.timer is not None:
            fields = {"scope_id": hang.timer.scope, "expiration_time": hang.timer.expires_at}
            fields |= {"signal": hang.timer.signal, "worker_pid": hang.pid, "local_rank": rank}
            self._events.write("timer expired", **fields)
        if rank is None:  # the hung process has already exited, or does not belong to a worker
            return None
        path = self._state.save_stacks(rank, hang.stacks)
        stacks = f", stacks: {path}" if path else ""
        text = f"local rank {rank} {hang.why} (on {self._state.hostname}{stacks})"
        # Either a timer has no signal, or ``investigator`` only wants the stacks saved, and gives no ``why``.
        if hang.is_report_only:
            if hang.why:
                _log.warning("%s", text)
                self.investigator.request_stacks({rank: self._state.pids[rank]})
            return None
        self.reporter.hung(text, "", [self._state.group.workers[rank].global_rank])
        self._state.mark_hung(rank, hang.why, timer_expired=hang.timer is not None)
        if hang.timer is not None:
            self.investigator.capture_before_stop(self._state.pids, CancelKind.WORKERS_HUNG)
            workers.signal(hang.timer.signal, rank)
        return messages.WorkerHangs(rank, f"local rank {rank} {hang.why}", is_uninterruptible=hang.is_stuck)

    def on_stall(self, stall: Stall) -> messages.WorkerHangs | None:
        """Handle a timeout or a deadlock: mark the blamed workers as hung, and return an event.

        Return None if ``stall`` is from an earlier round, if all workers have exited, or if a restart has
        not avoided a broken link.
        """
        running = self._state.pids
        workers = self._state.group.workers
        if stall.round is not self._state.round or not running:
            return None
        nodes = stall.round.nodes
        broken_links = stall.deadlock.links if stall.deadlock else ()
        # A broken link is a pair of nodes that cannot reach each other. It is reported as the failure's
        # origin, so that the lighthouse can replace one end with a spare.
        is_repeated = stall.diagnosis.summary == self.investigator.previous_summary
        if broken_links and is_repeated and self._hangs.last_step is None:  # no step since the restart
            # Neither end could be replaced, so wait for the link instead of using up the restarts.
            return None
        # If no local rank is blamed, all of them count as hung.
        hung = [rank for rank in running if workers[rank].global_rank in stall.diagnosis.culprits] or running
        for rank in hung:
            self._state.mark_hung(rank, stall.why, timer_expired=False)
        # Prefer the dump that was taken before the timeout.
        path = self._state.saved_stacks(min(hung)) or self._state.save_stacks(
            min(hung), stall.diagnosis.details
        )
        text = "; ".join(part for part in (f"the workers {stall.why}", stall.diagnosis.summary) if part)
        stacks = f" (stacks: {path})" if path else ""
        self.reporter.hung(
            f"{text}{stacks}",
            stall.diagnosis.details,
            stall.diagnosis.culprits,
            deadlock_hosts=stall.diagnosis.hosts if stall.deadlock else None,
        )
        if not broken_links:
            return messages.WorkerHangs(min(hung), text)
        self.investigator.record_broken_links(stall.diagnosis)
        links = tuple((nodes[first].name, nodes[second].name) for first, second in broken_links)
        return messages.WorkerHangs(min(hung), text, origin=FailureOrigin(links=links))

    def record_exits(self) -> None:
        """Pass the workers' exits to the root cause analysis.

        A hung worker is skipped unless it recorded an error, because its exit only shows that the agent
        killed it.
        """
        self.liveness.flush()
        failures = self._state.failures()
        hung = self._state.hung_ranks
        own = {rank: failure for rank, failure in failures.items() if rank not in hung or failure.message}
        self.investigator.record_exits(own, self._state.finished - hung)
