"""Detects hung workers for the agent, and collects their stacks and exits for root cause analysis.

A *round* is one attempt to run the workers on all nodes. A node's *idle time* is the time since any of its
workers last made progress. The *progress timeout* expires when all nodes have been idle for too long. Workers
can pause this timeout, which keeps their node's idle time at zero.
"""

from __future__ import annotations

import logging
import struct
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack, closing
from pathlib import Path
from queue import SimpleQueue

from procguard.agent.group import machine
from procguard.agent.group.events import EventReporter
from procguard.agent.hangs.collector import ExchangeFn
from procguard.agent.hangs.investigator import Investigator, Stall
from procguard.agent.hangs.liveness import Hang, Liveness, SharedDetector
from procguard.agent.hangs.world_watch import Straggling, WorldWatch
from procguard.agent.link import GroupLink
from procguard.agent.plan import JobPlan
from procguard.agent.workers.event_lines import EventLines
from procguard.agent.workers.hook import WorkerHook
from procguard.agent.workers.processes import Workers
from procguard.agent.workers.results import RoundState
from procguard.agent.workers.warm_policy import uses_standby
from procguard.process.health.process_tree import owner_of
from procguard.report.console.launch import log_lines
from procguard.report.console.wording import event_line
from procguard.report.facts import Awaited
from procguard.system.threads import JobThread
from procguard.wire.rendezvous_messages import CancelKind, FailureOrigin

_log = logging.getLogger(__name__)

IDLE_REPORT = struct.Struct(">Qd?")
"""A node's report: round number, idle time in seconds, and a flag that asks all nodes to report too."""
STILL_REPORT = struct.Struct(">dd")
"""Follows ``IDLE_REPORT``: how long the node's workers have stood still, and their startup limit.

Earlier releases omit one or both.
"""
EXCHANGE_PERIOD = 2
"""How often the nodes exchange idle times, in multiples of ``HangDetector.interval_s``."""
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
        self.liveness.check(self._state.pids)
        self.hook.repair()
        self.reporter.poll()
        if is_round_active:
            self.investigator.check(self._state.pids)
            if self._idle_time_exchange and len(self._state.round.nodes) > 1:
                self._idle_time_exchange.check(self._state.round.number)
            if self._world:
                self._world.check(self._state.pids)
        while not self._straggling.empty():
            lines, summary, lost_s = self._straggling.get()
            log_lines(event_line(self._hangs.last_step, line, STRAGGLER_HINT) for line in lines)
            self.reporter.straggled(summary, lost_s)

    def awaited(self) -> Awaited | None:
        """Return the rank that the others are waiting for. Thread-safe."""
        return self._world.awaited() if self._world and self._state.pids else None

    def on_hang(self, hang: Hang, workers: Workers) -> machine.WorkerHangs | None:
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
        text = (
            f"local rank {rank} {hang.why} (on {self._state.hostname}{f', stacks: {path}' if path else ''})"
        )
        if hang.is_report_only:
            if hang.why:
                _log.warning("%s", text)
            return None
        self.reporter.hung(text, "", [self._state.group.workers[rank].global_rank])
        self._state.mark_hung(rank, hang.why, timer_expired=hang.timer is not None)
        if hang.timer is not None:
            self.investigator.capture_before_stop(self._state.pids, CancelKind.WORKERS_HUNG)
            workers.signal(hang.timer.signal, rank)
        return machine.WorkerHangs(rank, f"local rank {rank} {hang.why}", is_uninterruptible=hang.is_stuck)

    def on_stall(self, stall: Stall) -> machine.WorkerHangs | None:
        """Handle a timeout or a deadlock: mark the blamed workers as hung, and return an event.

        Return None if ``stall`` is from an earlier round, if all workers have exited, or if a restart has
        not avoided a broken link.
        """
        running = self._state.pids
        workers = self._state.group.workers
        if stall.round is not self._state.round or not running:
            return None
        nodes = stall.round.nodes
        ends = stall.deadlock.links if stall.deadlock else ()
        is_repeated = stall.diagnosis.summary == self.investigator.previous_summary
        if ends and is_repeated and self._hangs.last_step is None:
            return (
                None  # neither end could be replaced, so wait for the link instead of using up the restarts
            )
        hung = [rank for rank in running if workers[rank].global_rank in stall.diagnosis.culprits] or running
        for rank in hung:
            self._state.mark_hung(rank, stall.why, timer_expired=False)
        path = self._state.save_stacks(min(hung), "") or self._state.save_stacks(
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
        if not ends:
            return machine.WorkerHangs(min(hung), text)
        self.investigator.record_broken_links(stall.diagnosis)
        links = tuple((nodes[first].name, nodes[second].name) for first, second in ends)
        return machine.WorkerHangs(min(hung), text, origin=FailureOrigin(links=links))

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


class IdleTimeExchange:
    """Exchanges idle times between nodes, so that progress on any node resets the progress timeout on all.

    To limit traffic, the nodes publish empty messages until one of them has been idle for a quarter of the
    timeout. That node then asks all nodes to publish their idle times.
    """

    def __init__(self, hangs: SharedDetector, exchange_values: ExchangeFn) -> None:
        self._hangs = hangs
        self._exchange_values = exchange_values
        self._thread = JobThread("procguard-nodes")
        self._exchanging: Future[None] | None = None
        self._next_exchange_at = 0.0
        self._should_publish = self._has_reached_server = False

    def check(self, round_number: int) -> None:
        """Start an exchange in the background if it is time for one. Call this periodically."""
        now = time.monotonic()
        if now >= self._next_exchange_at and (self._exchanging is None or self._exchanging.done()):
            self._next_exchange_at = now + EXCHANGE_PERIOD * self._hangs.interval_s
            self._exchanging = self._thread.submit(lambda: self.exchange(round_number))

    def exchange(self, round_number: int) -> None:
        with self._hangs as detector:
            (idle_s, is_requesting) = detector.local_idle_s()
            still_s = detector.local_still_s()
            startup_limit_s = detector.startup_limit_s
        note = (
            IDLE_REPORT.pack(round_number, idle_s, is_requesting)
            + STILL_REPORT.pack(still_s, startup_limit_s)
            if is_requesting or self._should_publish or startup_limit_s
            else b""
        )
        values = self._exchange_values("progress", note)
        if values is None:
            # The rendezvous server is unreachable, so the idle times of the other nodes are unknown. Assume
            # that those nodes are making progress, to avoid reporting a false hang.
            with self._hangs as detector:
                detector.update_global_still_s(0.0)
                if self._has_reached_server:
                    detector.update_global_idle_s(0.0)
            return
        notes = [
            IDLE_REPORT.unpack_from(value)
            + STILL_REPORT.unpack_from(value + bytes(STILL_REPORT.size), IDLE_REPORT.size)
            for value in values
            if len(value) >= IDLE_REPORT.size
        ]
        notes = [note for note in notes if note[0] == round_number]
        self._should_publish = any(note[2] for note in notes)
        self._has_reached_server = True
        if notes:
            with self._hangs as detector:
                detector.update_global_idle_s(min(note[1] for note in notes))
                detector.update_global_still_s(min(note[3] for note in notes))
                detector.adopt_startup_limit(max(note[4] for note in notes))

    def close(self) -> None:
        self._thread.close(0.0, cancel=True)
