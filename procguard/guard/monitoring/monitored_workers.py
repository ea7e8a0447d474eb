"""The per-worker state of ``ProcessMonitor``.

Feeds events, such as process starts, exits and heartbeats, to the health state machines in ``rules``, and
performs the effects that they request, such as sampling CPU usage. Besides heartbeats, a worker's processes
can send *progress reports*, which state how their work is advancing.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple, TypeAlias

from procguard.config.worker import WorkerConfig
from procguard.guard.monitoring.failure_delivery import FailureDetails
from procguard.guard.monitoring.monitor_settings import MonitorSettings, validate_config
from procguard.guard.monitoring.process_exits import ProcessExit, ProcessStart, from_pid
from procguard.guard.monitoring.rules import HealthTable
from procguard.guard.monitoring.url_checks import UrlChecks
from procguard.guard.monitoring.watched_worker import WatchedWorker, WorkerUsage
from procguard.process.health.events import (
    CheckUrl,
    Effect,
    Event,
    Failed,
    HealthStatus,
    Heartbeat,
    Recovered,
    Reported,
    Sample,
    Sampled,
    Started,
)
from procguard.process.health.notify_socket import Datagram, UnmatchedDatagrams
from procguard.process.health.process_tree import ProcessTree, ancestors, owner_of
from procguard.system import proc
from procguard.system.event_loop import EventLoop
from procguard.system.kernel_calls import pidfd_open
from procguard.wire.progress_messages import Report

_log = logging.getLogger(__name__)

StatusChange: TypeAlias = tuple[str, HealthStatus, tuple[str, ...]]
"""Worker ID, new status, and reasons."""


Message: TypeAlias = Event | ProcessStart | ProcessExit


class _Posted(NamedTuple):
    at: float
    worker_id: str
    message: Message


class Inbox:
    """Collects and timestamps messages from other threads. Senders never wait for the monitor."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._messages: list[_Posted] = []
        self._heartbeats: dict[str, float] = {}
        self._has_process_event: set[str] = set()

    def post(self, worker_id: str, message: Message) -> None:
        with self._lock:
            if isinstance(message, ProcessStart | ProcessExit):
                self._has_process_event.add(worker_id)
            self._messages.append(_Posted(self._clock(), worker_id, message))

    def post_initial(self, worker_id: str, start: ProcessStart) -> None:
        """Post a start message for a process that was found already running.

        Does nothing if a start or exit of this worker has been posted, because that information is newer.
        """
        with self._lock:
            if worker_id not in self._has_process_event:
                self._messages.append(_Posted(self._clock(), worker_id, start))

    def heartbeat(self, worker_id: str) -> None:
        with self._lock:
            self._heartbeats[worker_id] = self._clock()

    def drain(self) -> list[_Posted]:
        """Remove and return all messages in arrival order.

        Order matters, because a heartbeat sent before a worker's restart must not count for its new process.
        """
        with self._lock:
            messages, self._messages = self._messages, []
            messages += [_Posted(at, worker_id, Heartbeat()) for worker_id, at in self._heartbeats.items()]
            self._heartbeats = {}
        return sorted(messages, key=lambda posted: posted.at)


class MonitoredWorkers:
    """The workers of one monitor. Thread-safe, and calls no user code.

    Args:
        post: adds a message to ``inbox`` and wakes the monitor.
        watches_exits: detect process exits with pidfds, for use without a process manager.
    """

    def __init__(
        self,
        settings: MonitorSettings,
        inbox: Inbox,
        post: Callable[[str, Message], None],
        clock: Callable[[], float],
        wall_clock: Callable[[], float],
        *,
        watches_exits: bool,
    ) -> None:
        self._settings = settings
        self._inbox = inbox
        self._post = post
        self._clock = clock
        self._wall_clock = wall_clock
        self._watches_exits = watches_exits
        self._loop: EventLoop | None = None
        self._url_checks: UrlChecks | None = None
        self._lock = threading.RLock()
        self._health = HealthTable()
        self._workers: dict[str, WatchedWorker] = {}
        self._worker_of_pid: dict[int, str] = {}
        self._early_messages: dict[str, _Posted] = {}
        """The latest start or exit message of each worker that has yet to be registered, kept for replay."""
        self._unmatched_datagrams = UnmatchedDatagrams()
        self._reporters: dict[int, str] = {}
        """Maps the PID of each process that has sent a progress report to its worker ID."""
        self._failed: list[FailureDetails] = []
        self._changed: dict[str, HealthStatus] = {}
        self.with_heartbeat_timer: set[str] = set()
        """The workers whose heartbeat timer is running.

        A worker's first heartbeat wakes the monitor to start the timer. Later heartbeats are only queued.
        """

    def __contains__(self, worker_id: str) -> bool:
        return worker_id in self._workers

    def register(
        self, worker_id: str, config: WorkerConfig | Mapping[str, Any] | None, pid: int | None
    ) -> None:
        with self._lock:
            known = self._workers.get(worker_id)
            if known is None or config:
                checked = validate_config(worker_id, config)
                rules = self._settings.rules(checked)
                if known is None or checked != known.config:
                    # New rules need a new state machine, which takes over the running process.
                    process = known.process() if known is not None else None
                    self._forget(worker_id)
                    self._workers[worker_id] = WatchedWorker(checked)
                    self._health.add(worker_id, rules)
                    if process is not None:
                        self._on_process_start(worker_id, process, self._clock())
            if known is None and (early := self._early_messages.pop(worker_id, None)) is not None:
                self._receive(worker_id, early.message, early.at)
            if pid is not None:
                self._on_process_start(worker_id, ProcessStart(pid), self._clock())

    def unregister(self, worker_id: str) -> bool:
        with self._lock:
            known = worker_id in self._workers
            self._early_messages.pop(worker_id, None)
            self._forget(worker_id)
        return known

    def start(self, loop: EventLoop, url_checks: UrlChecks) -> None:
        with self._lock:
            self._loop = loop
            self._url_checks = url_checks
            for worker in self._workers.values():
                self._attach(worker, worker.running_pid)

    def detach(self) -> None:
        """Stop using the event loop. Call before closing it."""
        with self._lock:
            self._loop = self._url_checks = None

    def release(self) -> None:
        with self._lock:
            for worker in self._workers.values():
                worker.release()

    def status(self, worker_id: str) -> HealthStatus:
        with self._lock:
            if worker_id not in self._health:
                return HealthStatus.UNKNOWN
            return self._health[worker_id].status(self._clock())

    def reasons(self, worker_id: str) -> list[str]:
        with self._lock:
            worker = self._workers.get(worker_id)
            if worker is None:
                return []
            status = [f"says: {worker.status_text}"] if worker.status_text else []
            return [*self._health[worker_id].reasons(), *status]

    def usage(self, worker_id: str) -> WorkerUsage | None:
        with self._lock:
            worker = self._workers.get(worker_id)
            return worker.usage(self._clock()) if worker is not None else None

    def still_failed(self, failure: FailureDetails) -> bool:
        with self._lock:
            worker = self._workers.get(failure.worker_id)
            if worker is None or not worker.is_same_process(failure):
                return False
            return self._health[failure.worker_id].failure is not None

    def next_deadline(self) -> float | None:
        with self._lock:
            return self._health.next_deadline()

    def advance(
        self, now: float, reset_deadlines: bool, poll_processes: bool
    ) -> tuple[list[FailureDetails], list[StatusChange]]:
        """Read the inbox, check the deadlines, and return the new failures and status changes.

        Args:
            reset_deadlines: Restart all timeouts first, for example because the monitor has stalled.
            poll_processes: Also check whether the senders of progress reports are suspended or dead.
        """
        with self._lock:
            self._read_inbox()
            if poll_processes:
                self._forget_halted_reporters(now)
            if reset_deadlines:
                self._health.restart_deadlines(now)
            for worker_id, effect in self._health.tick(now):
                self._perform(worker_id, effect, now)
            failed, self._failed = self._failed, []
            changed, self._changed = self._changed, {}
            return failed, [(name, status, tuple(self.reasons(name))) for name, status in changed.items()]

    def _forget_halted_reporters(self, now: float) -> None:
        """Clear the reported state, such as a pause, of each process that is suspended or has exited."""
        # In the kernel's process states, "T" is suspended and "X" is dead.
        halted = [pid for pid in self._reporters if proc.state_of(pid) in "TX"]
        for pid in halted:
            worker_id = self._reporters.pop(pid)
            if worker_id in self._workers:
                # An empty report ends the process's pause, which would suspend the timeout indefinitely.
                self._step(worker_id, Reported(pid, Report(pid, is_state=True)), now)

    def _read_inbox(self) -> None:
        for at, worker_id, event in self._inbox.drain():
            if worker_id in self._workers:
                self._receive(worker_id, event, at)
            elif isinstance(event, (ProcessStart, ProcessExit)):
                self._early_messages[worker_id] = _Posted(at, worker_id, event)

    def _receive(self, worker_id: str, event: Message, at: float) -> None:
        if isinstance(event, ProcessStart):
            self._on_process_start(worker_id, event, at)
        elif isinstance(event, ProcessExit):
            self._on_process_exit(worker_id, event, at)
        else:
            if isinstance(event, Heartbeat):
                self.with_heartbeat_timer.add(worker_id)
            self._step(worker_id, event, at)

    def receive_datagrams(self, datagrams: list[Datagram]) -> None:
        now = self._clock()
        with self._lock:
            self._read_inbox()  # learn of new PIDs before matching senders to workers
            for datagram in datagrams:
                worker_id = owner_of(datagram.pid, self._worker_of_pid)
                if worker_id is not None:
                    self._on_datagram(worker_id, datagram, now)
                elif any(isinstance(event, Reported) for event in datagram.events):
                    continue  # progress reports are resent, so this one can be dropped
                elif all(worker.pid != datagram.pid for worker in self._workers.values()):
                    # The sender's start event may still be on its way. ``_on_process_start`` replays these.
                    self._unmatched_datagrams.add(datagram, ancestors(datagram.pid), now)
                # Late datagrams from a worker that has exited are dropped.

    def _on_datagram(self, worker_id: str, datagram: Datagram, now: float) -> None:
        if self._workers[worker_id].notified(datagram):
            names = ", ".join(datagram.unsupported)
            _log.info("%s sent unsupported %s to NOTIFY_SOCKET; ignoring it", worker_id, names)
        for event in datagram.events:
            if isinstance(event, Reported):
                self._reporters[event.pid] = worker_id
            self._step(worker_id, event, now)

    # --- processes ---

    def _on_process_start(self, worker_id: str, start: ProcessStart, now: float) -> None:
        worker = self._workers[worker_id]
        pid = start.pid
        if pid == worker.running_pid:
            return
        self._release(worker)
        worker.process_started(pid, self._wall_clock() if start.at is None else start.at)
        self.with_heartbeat_timer.discard(worker_id)
        self._step(worker_id, Started(pid, start.adopted), now)
        self._worker_of_pid[pid] = worker_id
        self._attach(worker, pid)
        for at, datagram in self._unmatched_datagrams.pop_matching(pid, now):
            self._on_datagram(worker_id, datagram, max(at, now))

    def _on_process_exit(self, worker_id: str, exit_: ProcessExit, now: float) -> None:
        worker = self._workers[worker_id]
        self._release(worker)
        worker.process_ended(exit_, self._wall_clock())
        self._step(worker_id, exit_.event, now)

    def _attach(self, worker: WatchedWorker, pid: int | None) -> None:
        """Open handles to a running process, to detect its exit and guard against PID reuse."""
        if pid is None or worker.tree is not None or (loop := self._loop) is None:
            return
        worker.tree = ProcessTree(pid)
        worker.usage(self._clock())  # take a baseline for the first CPU query
        if not self._watches_exits:
            return
        try:
            worker.pidfd = pidfd_open(pid)
            loop.add_reader(worker.pidfd, partial(self._on_pidfd_ready, worker.pidfd))
        except ProcessLookupError:
            self._post(worker.config.worker_id, from_pid(pid))
        except OSError as error:  # too many open files, or a kernel without pidfds
            _log.warning("Cannot detect the exit of %s: %s", worker.config.worker_id, error.strerror)

    def _on_pidfd_ready(self, pidfd: int) -> None:
        with self._lock:
            if not proc.has_ended(pidfd):
                return  # a stale event for a descriptor number that was reused
            for worker_id, worker in self._workers.items():
                if worker.pidfd == pidfd and worker.running_pid is not None:
                    self._on_process_exit(worker_id, from_pid(worker.running_pid, pidfd), self._clock())
                    return

    def _release(self, worker: WatchedWorker) -> None:
        if worker.pid is not None:
            self._worker_of_pid.pop(worker.pid, None)
        if worker.pidfd is not None and (loop := self._loop) is not None:
            loop.remove_reader(worker.pidfd)
        worker.release()

    def _forget(self, worker_id: str) -> None:
        if (worker := self._workers.pop(worker_id, None)) is not None:
            self._release(worker)
        self._health.remove(worker_id)
        self.with_heartbeat_timer.discard(worker_id)

    # --- effects of the rules ---

    def _step(self, worker_id: str, event: Event, now: float) -> None:
        for effect in self._health.step(worker_id, event, now):
            self._perform(worker_id, effect, now)
        self._note_change(worker_id, now)

    def _note_change(self, worker_id: str, now: float) -> None:
        worker = self._workers[worker_id]
        status = self._health[worker_id].status(now)
        if status is not worker.published_status:
            worker.published_status = self._changed[worker_id] = status

    def _perform(self, worker_id: str, effect: Effect, now: float) -> None:
        worker = self._workers[worker_id]
        match effect:
            case Sample():
                usage = worker.sample(effect.whole_tree)
                for answer in self._health.step(worker_id, Sampled(usage, effect.whole_tree), now):
                    self._perform(worker_id, answer, now)
                return
            case CheckUrl() if self._url_checks is not None and worker.config.health_check_url is not None:
                timeout_s = worker.config.health_check_timeout
                url = worker.config.health_check_url
                self._url_checks.start(worker_id, effect.number, url, timeout_s)
            case Failed():
                _log.warning("%s is %s: %s", worker_id, effect.status.value, effect.text)
                self.with_heartbeat_timer.discard(worker_id)
                self._failed.append(worker.failure(effect, self._wall_clock()))
            case Recovered():
                _log.info("%s is healthy again", worker_id)
        self._note_change(worker_id, now)
