"""``ProcessMonitor``: watches the workers and tells, in one call, which of them have failed.

One thread. It wakes for a datagram on ``NOTIFY_SOCKET``, for the exit of a process, for an answer of a health
URL, and when a deadline of the rules (``rules``) has passed; otherwise it sleeps. It decides nothing: it
turns what it hears into events, and performs what the rules return. Exits come from the process manager's own
pidfds at once; of a process registered by its pid alone the monitor holds a pidfd itself.

Its own stall fails nobody. When it wakes much later than it meant to (the guard was stopped, the machine
was suspended or hopelessly crowded), it takes in first what has come meanwhile, and then every deadline
starts anew.

What may take long is done elsewhere: health URLs in ``url_checks``, reports and the failure callback in
``failure_delivery``. A heartbeat costs a dict write.
"""

from __future__ import annotations

import logging
import math
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Protocol, TypeAlias

from procguard.config.worker import WorkerConfig
from procguard.errors import ProcGuardError, UsageError
from procguard.process.events import WorkerEvent, WorkerStatus
from procguard.process.exits import WorkerState
from procguard.process.health.events import (
    CheckUrl,
    Effect,
    Event,
    Failed,
    HealthStatus,
    Heartbeat,
    Recovered,
    Sample,
    Sampled,
    Started,
)
from procguard.process.health.failure_delivery import FailureDelivery, FailureDetails, FailureDetailsCallback
from procguard.process.health.monitor_settings import MonitorSettings, checked_config
from procguard.process.health.notify_socket import Datagram, NotifySocket, UnclaimedDatagrams, socket_path
from procguard.process.health.process_exits import ProcessExit, ProcessStart, from_pid, from_worker_event
from procguard.process.health.process_tree import ProcessTree, ancestors, owner_of
from procguard.process.health.reports import DIRECTORY_NAME, FailureReports
from procguard.process.health.rules import HealthTable
from procguard.process.health.url_checks import UrlChecks
from procguard.process.health.watched_worker import WatchedWorker, WorkerUsage
from procguard.system import proc
from procguard.system.event_loop import EventLoop
from procguard.system.kernel_calls import pidfd_open

__all__ = ["HealthStatus", "ProcessMonitor"]

_log = logging.getLogger(__name__)

STALL_S_MIN = 0.5
STALL_PART_OF_TIMEOUT = 0.25
"""The monitor is stalled when it wakes so late, as a part of the heartbeat timeout."""
PAUSE_AFTER_BUG_S = 1.0

_Message: TypeAlias = Event | ProcessStart | ProcessExit
FailureCallback: TypeAlias = Callable[[list[str]], object]
StatusCallback: TypeAlias = Callable[[str, HealthStatus, "tuple[str, ...]"], object]


class Processes(Protocol):
    """What the monitor needs of a process manager."""

    def subscribe(self, callback: Callable[[WorkerEvent], None], /) -> object:
        """Call back for each event from now on."""

    def statuses(self) -> Mapping[str, WorkerStatus]:
        """Of each worker."""

    def tail(self, worker_id: str, bytes_max: int = ..., stream: str = ...) -> bytes:
        """The end of its output."""


class _Running(NamedTuple):
    """What there is between ``start`` and ``stop``."""

    loop: EventLoop
    notify: NotifySocket
    delivery: FailureDelivery
    url_checks: UrlChecks
    temporary_dir: Path | None

    def close(self) -> None:
        """End all threads; the descriptors are closed by the loop, which may be busy with a callback."""
        self.url_checks.close()
        self.delivery.close()
        self.loop.call_soon(self._close_socket)
        self.loop.close()

    def _close_socket(self) -> None:
        self.loop.remove_reader(self.notify.fileno())
        self.notify.close()
        if self.temporary_dir is not None:
            shutil.rmtree(self.temporary_dir, ignore_errors=True)


class ProcessMonitor:
    """Detects crashed, hung, and unhealthy workers. Thread-safe.

    Args:
        worker_configs: ``WorkerConfig`` objects or mappings of settings, as a list or keyed by worker ID.
        monitoring_interval: Seconds between CPU and memory samples. The effective interval is at least a
            quarter of ``heartbeat_timeout``.
        heartbeat_timeout: Seconds without a heartbeat before a worker fails, once it has sent one.
        zombie_detection: Fail a worker that is idle for ``heartbeat_timeout``: below both thresholds, with
            no heartbeat, output, or successful health check.
        cpu_threshold: Idle threshold for the worker's process tree, in percent of one core.
        memory_threshold: Idle threshold for the worker's process tree, in percent of system memory.
        process_manager: Source of start and exit events. Without one, register processes by ``pid``.
        state_dir: Directory for ``notify.sock`` and ``failures/``. If None, reports are not saved to disk.
        clock: Returns monotonic time in seconds.
        wall_clock: Returns Unix time in seconds.

    Raises:
        UsageError: An argument or worker setting is invalid.
    """

    def __init__(
        self,
        worker_configs: Iterable[WorkerConfig | Mapping[str, Any]] | Mapping[str, Any] = (),
        monitoring_interval: float = 1.0,
        heartbeat_timeout: float = 10.0,
        zombie_detection: bool = True,
        cpu_threshold: float = 1.0,
        memory_threshold: float = 1.0,
        *,
        process_manager: Processes | None = None,
        state_dir: str | os.PathLike[str] | None = None,
        clock: Callable[[], float] = time.monotonic,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self._settings = MonitorSettings(
            monitoring_interval, heartbeat_timeout, zombie_detection, cpu_threshold, memory_threshold
        )
        self._stall_s = max(STALL_S_MIN, STALL_PART_OF_TIMEOUT * heartbeat_timeout)
        self._processes = process_manager
        self._state_dir = Path(state_dir) if state_dir is not None else None
        self._clock, self._wall_clock = clock, wall_clock
        self.reports = FailureReports(self._state_dir / DIRECTORY_NAME if self._state_dir else None)
        """The failure reports collected so far."""
        self._callback: FailureDetailsCallback | None = None
        self._with_reports = False
        self._status_callback: StatusCallback | None = None

        self._lock = threading.RLock()
        """Guards what is known of the workers; not held while others are called."""
        self._health = HealthTable()
        self._workers: dict[str, WatchedWorker] = {}
        self._worker_of_pid: dict[int, str] = {}
        self._early_messages: dict[str, tuple[float, _Message]] = {}
        """The last start or end of workers that are not registered here, or not yet."""
        self._failed: list[FailureDetails] = []
        self._changed: dict[str, HealthStatus] = {}

        self._inbox_lock = threading.Lock()
        """Held for moments only: the process manager's loop takes it."""
        self._inbox: list[tuple[float, str, _Message]] = []
        self._heartbeats: dict[str, float] = {}
        self._has_deadline: set[str] = set()
        """Workers whose next heartbeat needs no wake: they have a heartbeat deadline already."""
        self._known_by_event: set[str] = set()
        """Workers of which there was an event of the process manager."""

        self._running: _Running | None = None
        self._next_turn_at = math.inf
        """When the monitor means to wake by itself; later by much, it was stalled."""
        self._starting = threading.Lock()
        self._subscribed = False
        self._unclaimed = UnclaimedDatagrams()
        if isinstance(worker_configs, Mapping):
            named = list(worker_configs.items())
        else:
            named = [(_worker_id(config), config) for config in worker_configs]
        for worker_id, config in named:
            self.register_worker(worker_id, config)

    # --- registration ---

    def register_worker(self, worker_id: str, config: WorkerConfig | Mapping[str, Any] | None = None) -> None:
        """Start monitoring a worker, or update its settings.

        A mapping may include ``pid`` to monitor a running process. Raises ``UsageError`` if it is invalid.
        """
        given, pid = config, None
        if isinstance(config, Mapping):
            pid = config.get("pid")
            given = {key: value for key, value in config.items() if key != "pid"}
        if pid is not None and (not isinstance(pid, int) or isinstance(pid, bool) or pid <= 0):
            raise UsageError(
                f"{worker_id}: pid: {pid!r} is not a valid process ID; pass a positive int, or omit it"
            )
        with self._lock:
            known = self._workers.get(worker_id)
            if known is None or given:
                checked = checked_config(worker_id, given)
                rules = self._settings.rules(checked)
                if known is None or checked != known.config:
                    process = known.process() if known is not None else None
                    self._forget(worker_id)
                    self._workers[worker_id] = WatchedWorker(checked)
                    self._health.add(worker_id, rules)
                    if process is not None:
                        self._started(worker_id, process, self._clock())
            if known is None and (early := self._early_messages.pop(worker_id, None)) is not None:
                self._receive(worker_id, early[1], early[0])
            if pid is not None:
                self._started(worker_id, ProcessStart(pid), self._clock())
        self._wake()

    def unregister_worker(self, worker_id: str) -> bool:
        """Stop monitoring a worker. Returns whether it was registered."""
        with self._lock:
            known = worker_id in self._workers
            self._early_messages.pop(worker_id, None)
            self._forget(worker_id)
        self.reports.forget(worker_id)
        return known

    def set_failure_callback(self, callback: FailureCallback | None) -> None:
        """Set the callback that receives the IDs of failed workers.

        Calls run one at a time on a dedicated thread. Failures during a call are batched into the next one.
        Exceptions are logged.
        """
        self.set_failure_details_callback(
            None
            if callback is None
            else lambda failures: callback([failure.worker_id for failure in failures])
        )

    def set_failure_details_callback(
        self, callback: FailureDetailsCallback | None, *, with_reports: bool = False
    ) -> None:
        """Like :meth:`set_failure_callback`, but pass ``FailureDetails``, optionally with full reports."""
        self._callback, self._with_reports = callback, with_reports
        if (running := self._running) is not None:
            running.delivery.callback, running.delivery.with_reports = callback, with_reports

    def set_status_callback(self, callback: StatusCallback | None) -> None:
        """Call ``callback(worker_id, status, reasons)`` on each health change. It must return quickly."""
        self._status_callback = callback

    def environment(self, worker_id: str) -> dict[str, str]:
        """Return the environment variables that a worker needs to send ``sd_notify`` messages.

        Set them at every start, and do not pass on the guard's own ``WATCHDOG_PID``. Without a
        ``state_dir``, the result is empty until :meth:`start` is called.
        """
        running = self._running
        if running is None and self._state_dir is None:
            return {}
        path = running.notify.path if running is not None else socket_path(self._state_dir or Path())
        timeout_us = int(self._settings.heartbeat_timeout * 1_000_000)
        return {"NOTIFY_SOCKET": str(path), "WATCHDOG_USEC": str(timeout_us)}

    # --- start and stop ---

    def start(self) -> None:
        """Start monitoring. Idempotent. Raises ``StateError`` if the notify socket cannot be created."""
        with self._starting:
            if self._running is not None:
                return
            temporary_dir = None if self._state_dir else Path(tempfile.mkdtemp(prefix="procguard-"))
            notify = NotifySocket(socket_path(self._state_dir or temporary_dir or Path()))
            self._next_turn_at = math.inf
            loop = EventLoop("procguard-monitor", self._end_of_turn, self._clock)
            delivery = FailureDelivery(self.reports, self._stderr_tail, self._still_failed)
            delivery.callback, delivery.with_reports = self._callback, self._with_reports
            self._running = _Running(loop, notify, delivery, UrlChecks(self._post), temporary_dir)
            loop.add_reader(notify.fileno(), lambda: self._receive_datagrams(notify.receive()))
            with self._lock:
                for worker in self._workers.values():
                    self._attach(worker, worker.running_pid)
            self._follow_processes()
            self._wake()

    def stop(self) -> None:
        """Stop monitoring. A running failure callback may still finish, but no new call starts."""
        with self._starting:
            running, self._running = self._running, None
            if running is None:
                return
            running.close()
            with self._lock:
                for worker in self._workers.values():
                    worker.release()

    def heartbeat(self, worker_id: str) -> bool:
        """Record a heartbeat. Returns False if the worker is not registered."""
        if worker_id not in self._workers:
            return False
        with self._inbox_lock:
            self._heartbeats[worker_id] = self._clock()
        if worker_id not in self._has_deadline:
            self._wake()
        return True

    # --- queries ---

    def get_status(self, worker_id: str) -> HealthStatus:
        """Return a worker's health, or ``UNKNOWN`` if it is not registered."""
        with self._lock:
            if worker_id not in self._health:
                return HealthStatus.UNKNOWN
            return self._health[worker_id].status(self._clock())

    def get_reasons(self, worker_id: str) -> list[str]:
        """Return human-readable health problems, followed by the worker's own ``STATUS=`` text."""
        with self._lock:
            worker = self._workers.get(worker_id)
            if worker is None:
                return []
            said = [f"says: {worker.status_text}"] if worker.status_text else []
            return [*self._health[worker_id].reasons(), *said]

    def get_usage(self, worker_id: str) -> WorkerUsage | None:
        """Measure the CPU and memory usage of a worker's process tree. Returns None if unavailable.

        CPU usage is averaged since the worker started or since a call at least one second earlier.
        """
        with self._lock:
            worker = self._workers.get(worker_id)
            return worker.usage(self._clock()) if worker is not None else None

    def report(self, worker_id: str) -> dict[str, Any] | None:
        """Return the worker's latest failure report, including from a previous guard, or None."""
        return self.reports.newest(worker_id)

    # --- events from others, on their threads ---

    def _follow_processes(self) -> None:
        if self._processes is None:
            return
        if not self._subscribed:
            self._processes.subscribe(self._on_worker_event)
            self._subscribed = True
        for worker_id, status in self._processes.statuses().items():
            with self._inbox_lock:
                # Of one that has started or ended since we subscribed, the event knows better.
                if status.pid is not None and worker_id not in self._known_by_event:
                    start = ProcessStart(status.pid, status.started_at)
                    self._inbox.append((self._clock(), worker_id, start))

    def _on_worker_event(self, event: WorkerEvent) -> None:
        """Called on the process manager's loop."""
        message = from_worker_event(event)
        if message is None:
            return
        with self._inbox_lock:
            self._known_by_event.add(event.worker_id)
            self._inbox.append((self._clock(), event.worker_id, message))
        self._wake()

    def _post(self, worker_id: str, event: _Message) -> None:
        with self._inbox_lock:
            self._inbox.append((self._clock(), worker_id, event))
        self._wake()

    def _wake(self) -> None:
        if (running := self._running) is not None:
            running.loop.call_soon(_nothing)

    # --- the monitor's thread ---

    def _end_of_turn(self) -> None:
        if (running := self._running) is None:
            return
        now = self._clock()
        stalled_s = now - self._next_turn_at
        try:
            self._process(running, now, stalled_s)
        except Exception:  # noqa: BLE001  # a bug of ours: the log hears of it, the watching goes on
            _log.exception("Internal error in the monitor; please report this bug")
            time.sleep(PAUSE_AFTER_BUG_S)
        with self._lock:
            due = self._health.due()
        self._next_turn_at = math.inf if due is None else max(due, now)
        running.loop.call_at("deadline", self._next_turn_at, _nothing)

    def _process(self, running: _Running, now: float, stalled_s: float) -> None:
        """Take in what has come, let time pass, publish what has changed."""
        with self._lock:
            self._read_inbox()
            if stalled_s > self._stall_s:
                _log.warning("The monitor stalled for %.1f s; resetting all health deadlines", stalled_s)
                self._health.restart_deadlines(now)
            for worker_id, effect in self._health.tick(now):
                self._perform(worker_id, effect, now)
            failed, self._failed = self._failed, []
            changed, self._changed = self._changed, {}
            reasons = {worker_id: tuple(self.get_reasons(worker_id)) for worker_id in changed}
        self._publish_changes(changed, reasons)
        failed = [each for each in failed if not (each.reason.hung and self._is_stopping(each.worker_id))]
        if failed:
            running.delivery.deliver(failed)

    def _publish_changes(self, changed: dict[str, HealthStatus], reasons: dict[str, tuple[str, ...]]) -> None:
        if (callback := self._status_callback) is None:
            return
        for worker_id, status in changed.items():
            try:
                callback(worker_id, status, reasons[worker_id])
            except Exception:  # noqa: BLE001  # theirs: the log hears of it, the watching goes on
                _log.exception("The status callback raised an exception")

    def _read_inbox(self) -> None:
        """All that others have put into the inbox, each at its own time: a heartbeat of the process before
        never counts for the one that was started since."""
        with self._inbox_lock:
            events: list[tuple[float, str, _Message]]
            events, self._inbox = self._inbox, []
            events += [(at, worker_id, Heartbeat()) for worker_id, at in self._heartbeats.items()]
            self._heartbeats = {}
        for at, worker_id, event in sorted(events, key=lambda each: each[0]):
            if worker_id in self._workers:
                self._receive(worker_id, event, at)
            elif isinstance(event, (ProcessStart, ProcessExit)):
                self._early_messages[worker_id] = (at, event)

    def _receive(self, worker_id: str, event: _Message, at: float) -> None:
        if isinstance(event, ProcessStart):
            self._started(worker_id, event, at)
        elif isinstance(event, ProcessExit):
            self._ended(worker_id, event, at)
        else:
            if isinstance(event, Heartbeat):
                self._has_deadline.add(worker_id)
            self._step(worker_id, event, at)

    def _receive_datagrams(self, datagrams: list[Datagram]) -> None:
        now = self._clock()
        with self._lock:
            self._read_inbox()  # datagrams can be assigned only to processes whose start is known
            for datagram in datagrams:
                worker_id = owner_of(datagram.pid, self._worker_of_pid)
                if worker_id is not None:
                    self._notified(worker_id, datagram, now)
                elif all(worker.pid != datagram.pid for worker in self._workers.values()):
                    self._unclaimed.add(datagram, ancestors(datagram.pid), now)
                # else it is the last datagram of one that has ended

    def _notified(self, worker_id: str, datagram: Datagram, now: float) -> None:
        if self._workers[worker_id].notified(datagram):
            names = ", ".join(datagram.unsupported)
            _log.info("%s sent unsupported %s to NOTIFY_SOCKET; ignoring it", worker_id, names)
        for event in datagram.events:
            self._step(worker_id, event, now)

    # --- processes ---

    def _started(self, worker_id: str, start: ProcessStart, now: float) -> None:
        worker, pid = self._workers[worker_id], start.pid
        if pid == worker.running_pid:
            return  # heard twice
        self._release(worker)
        worker.process_started(pid, self._wall_clock() if start.at is None else start.at)
        self._has_deadline.discard(worker_id)
        self._step(worker_id, Started(pid, start.adopted), now)
        self._worker_of_pid[pid] = worker_id
        self._attach(worker, pid)
        for at, datagram in self._unclaimed.claim(pid, now):
            self._notified(worker_id, datagram, max(at, now))

    def _ended(self, worker_id: str, exit_: ProcessExit, now: float) -> None:
        worker = self._workers[worker_id]
        self._release(worker)
        worker.process_ended(exit_, self._wall_clock())
        self._step(worker_id, exit_.event, now)

    def _attach(self, worker: WatchedWorker, pid: int | None) -> None:
        """Hold on to a living process, so that its death is heard and no later one is taken for it."""
        if pid is None or worker.tree is not None or (running := self._running) is None:
            return
        worker.tree = ProcessTree(pid)
        worker.usage(self._clock())  # whoever asks first wants a figure, too
        if self._processes is not None:
            return
        try:
            worker.pidfd = pidfd_open(pid)
            running.loop.add_reader(worker.pidfd, partial(self._pidfd_ended, worker.pidfd))
        except ProcessLookupError:  # it has ended before we came
            self._post(worker.config.worker_id, from_pid(pid))
        except OSError as error:  # too many open files, or a kernel without pidfds
            _log.warning("Cannot detect the exit of %s: %s", worker.config.worker_id, error.strerror)

    def _pidfd_ended(self, pidfd: int) -> None:
        with self._lock:
            if not proc.has_ended(pidfd):
                return  # it was ready when it was another process's, which has been released since
            for worker_id, worker in self._workers.items():
                if worker.pidfd == pidfd and worker.running_pid is not None:
                    self._ended(worker_id, from_pid(worker.running_pid, pidfd), self._clock())
                    return

    def _release(self, worker: WatchedWorker) -> None:
        if worker.pid is not None:
            self._worker_of_pid.pop(worker.pid, None)
        if worker.pidfd is not None and (running := self._running) is not None:
            running.loop.remove_reader(worker.pidfd)
        worker.release()

    def _forget(self, worker_id: str) -> None:
        if (worker := self._workers.pop(worker_id, None)) is not None:
            self._release(worker)
        self._health.remove(worker_id)
        self._has_deadline.discard(worker_id)

    # --- effects of the rules ---

    def _step(self, worker_id: str, event: Event, now: float) -> None:
        for effect in self._health.step(worker_id, event, now):
            self._perform(worker_id, effect, now)
        self._note_change(worker_id, now)

    def _note_change(self, worker_id: str, now: float) -> None:
        worker, status = self._workers[worker_id], self._health[worker_id].status(now)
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
            case CheckUrl() if self._running is not None and worker.config.health_check_url is not None:
                timeout_s = worker.config.health_check_timeout
                url = worker.config.health_check_url
                self._running.url_checks.start(worker_id, effect.number, url, timeout_s)
            case Failed():
                _log.warning("%s is %s: %s", worker_id, effect.status.value, effect.text)
                self._has_deadline.discard(worker_id)
                self._failed.append(worker.failure(effect, self._wall_clock()))
            case Recovered():
                _log.info("%s is healthy again", worker_id)
        self._note_change(worker_id, now)

    def _is_stopping(self, worker_id: str) -> bool:
        """We are stopping it: that it neither beats nor answers meanwhile is no failure."""
        if self._processes is None:
            return False
        status = self._processes.statuses().get(worker_id)
        return status is not None and status.state is WorkerState.STOPPING

    def _still_failed(self, failure: FailureDetails) -> bool:
        with self._lock:
            worker = self._workers.get(failure.worker_id)
            if worker is None or not worker.is_same_process(failure):
                return False
            return self._health[failure.worker_id].failure is not None

    def _stderr_tail(self, worker_id: str, bytes_max: int) -> str:
        if self._processes is None:
            return ""
        try:
            return self._processes.tail(worker_id, bytes_max, stream="stderr").decode(errors="replace")
        except (OSError, ProcGuardError) as error:
            return f"(cannot be read: {error})"


def _worker_id(config: WorkerConfig | Mapping[str, Any]) -> str:
    worker_id = config.worker_id if isinstance(config, WorkerConfig) else dict(config).get("worker_id")
    if not isinstance(worker_id, str):
        raise UsageError(f"worker_configs: {config!r} has no worker_id; give each worker a name")
    return worker_id


def _nothing() -> None:
    """What is called only to wake the loop, which then ends its turn."""
