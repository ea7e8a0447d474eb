"""``ProcessManager``: starts, watches, stops and adopts worker processes on this machine.

    manager = ProcessManager()
    manager.register_worker_config("w0", {"command": "python train.py"})
    manager.start_worker("w0")

Methods may be called from any thread, and block until done unless documented otherwise. Commands for the same
worker are queued and run in order. A single event loop thread does the work, and detects exits immediately
through pidfds. This class passes each command to a ``Worker``, which starts and signals the processes.

``ProcessManager`` does not restart workers automatically, assign tasks, or check health. It installs no
signal handlers and never reaps the application's other child processes.

The *guard* is ProcGuard's process supervisor. After a restart, it can *adopt* (resume managing) workers that
are still running. An *orphan* is a descendant that outlives a worker's main process.
"""

from __future__ import annotations

import logging
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import Future
from functools import partial
from math import isfinite
from pathlib import Path
from types import TracebackType
from typing import Any

from procguard.config.worker import WorkerConfig, parse_worker
from procguard.containment.essential import essential_threads
from procguard.errors import StateError, UsageError
from procguard.process import orphans
from procguard.process.adoption import Survivors, unregistered_workers
from procguard.process.events import (
    WorkerEnded,
    WorkerEvent,
    WorkerStarted,
    WorkerStatus,
    WorkerUnkillable,
)
from procguard.process.exits import Exit, ExitKind, Stop, StopReason, WorkerState
from procguard.process.lifecycle import Stage
from procguard.process.log_offsets import LogPart
from procguard.process.log_rotation import LogFiles
from procguard.process.oom import OomWatch
from procguard.process.orphans import OrphanFinder
from procguard.process.reaper import Reaper
from procguard.process.records import RecordBook
from procguard.process.worker import Output, Worker, WorkerContext
from procguard.system.event_loop import EventLoop
from procguard.system.signals import signal_number

__all__ = [
    "Exit",
    "ExitKind",
    "Output",
    "ProcessManager",
    "StopReason",
    "WorkerEnded",
    "WorkerEvent",
    "WorkerStarted",
    "WorkerState",
    "WorkerStatus",
    "WorkerUnkillable",
]

_log = logging.getLogger(__name__)

LOGS = "logs"
TAIL_BYTES = 64 << 10
ORPHANS_INTERVAL_S = 5.0
LISTENERS_WAIT_S = 1.0
"""The longest time that ``close`` waits for *listeners*, the helper processes that report a trainer's exit.

The wait is bounded because a listener may be unable to reach the server that it reports to.
"""


class ProcessManager:
    """Starts, stops, and adopts local worker processes. Thread-safe.

    Args:
        state_dir: Directory for logs and for the process records that :meth:`adopt` uses. Defaults to a
            temporary directory, which makes adoption impossible.

    Raises:
        StateError: The directory cannot be used.
    """

    def __init__(self, state_dir: Path | str | None = None) -> None:
        self._temporary = state_dir is None
        self._pid = os.getpid()
        self._lock = threading.RLock()
        self._workers: dict[str, Worker] = {}
        self._subscribers: list[Callable[[WorkerEvent], None]] = []
        self._sweeper = OrphanSweeper(lambda: self._context, lambda: list(self._workers.values()))
        self._closed = False
        self._cached_context: WorkerContext | None = None
        try:
            # Use an absolute state_dir, because the working directory may differ or change.
            self.state_dir = Path(state_dir or tempfile.mkdtemp(prefix="procguard-")).absolute()
            self._records = RecordBook(self.state_dir)
        except OSError as error:
            raise StateError(
                f"{state_dir}: cannot store process records ({error.strerror}); specify a writable directory"
            ) from None

    # --- workers ---

    def register_worker_config(self, worker_id: str, config: WorkerConfig | Mapping[str, Any]) -> None:
        """Register a worker or update its configuration. An update applies from the next start.

        Args:
            worker_id: Unique name of the worker.
            config: The same settings as in an entry under ``workers`` in the configuration file. The
                ``worker_id`` key may be omitted.

        Raises:
            UsageError: A setting is invalid.
        """
        validated = parse_worker(worker_id, config)
        with self._lock:
            known = self._workers.get(worker_id)
            if known is None:
                self._workers[worker_id] = Worker(validated, self._context)
                return
        self._run_on_loop(lambda: known.configure(validated))

    def __contains__(self, worker_id: object) -> bool:
        return worker_id in self._workers

    def unregister_worker(self, worker_id: str) -> None:
        """Remove a stopped worker. Raises ``UsageError`` if it is still running."""
        worker = self._worker(worker_id)

        def unregister() -> None:
            if worker.lifecycle.stoppable:
                raise UsageError(
                    f"{worker_id}: is {worker.status.state.value}; stop it before unregistering it"
                )
            with self._lock:
                self._workers.pop(worker_id, None)
            for path in (worker.log_file, worker.error_file):
                self._context.log_files.remove(path)

        self._run_on_loop(unregister)

    def start_worker(
        self, worker_id: str, *, delay_s: float = 0.0, environment: Mapping[str, str] | None = None
    ) -> bool:
        """Start a worker, after all processes from its previous run have exited.

        Args:
            worker_id: The worker to start.
            delay_s: If positive, schedule the start this many seconds from now and return immediately.
            environment: Environment variables that override the configured and inherited ones.

        Returns:
            True if the worker is running or scheduled. False if an earlier process cannot be killed.

        Raises:
            UsageError: The command cannot be started.
        """
        return self.begin_start(worker_id, delay_s, environment or {}).result()

    def begin_start(
        self,
        worker_id: str,
        delay_s: float,
        environment: Mapping[str, str],
        output: Output | None = None,
    ) -> Future[bool]:
        """Non-blocking version of :meth:`start_worker`. ``output`` overrides the configured log files."""
        worker = self._worker(worker_id)
        if not (isfinite(delay_s) and delay_s >= 0):
            raise UsageError(f"delay_s: {delay_s!r} is not a valid duration; pass seconds, such as 0 or 2.5")
        return self._submit(lambda future: worker.start(future, delay_s, dict(environment), output))

    def stop_worker(
        self,
        worker_id: str,
        force: bool = False,
        *,
        reason: StopReason = StopReason.OPERATOR,
        because: str = "",
    ) -> bool:
        """Stop a worker and its descendants, and cancel any scheduled start.

        The worker receives ``stop_signal``, followed by SIGKILL after ``stop_timeout`` seconds.

        Args:
            worker_id: The worker to stop.
            force: Send SIGKILL immediately.
            reason: Category recorded with the exit.
            because: Human-readable detail, such as "no heartbeat for 10.0 s".

        Returns:
            True if no process of the worker is left.
        """
        return self.begin_stop(worker_id, Stop(reason, because), force).result()

    def begin_stop(self, worker_id: str, stop: Stop, force: bool = False) -> Future[bool]:
        """Non-blocking version of :meth:`stop_worker`."""
        return self._begin_stop({self._worker(worker_id): stop}, force)[worker_id]

    def stop_workers(self, stops: Mapping[str, Stop], force: bool = False) -> dict[str, bool]:
        """Stop several workers concurrently, each with its own reason. Returns the results by worker ID."""
        return self._stop({self._worker(worker_id): stop for worker_id, stop in stops.items()}, force)

    def stop_all_workers(
        self, force: bool = False, *, reason: StopReason = StopReason.OPERATOR, because: str = ""
    ) -> dict[str, bool]:
        """Stop all workers concurrently. Returns the results by worker ID."""
        return self._stop_all(Stop(reason, because), force=force)

    def restart_worker(self, worker_id: str) -> bool:
        """Restart a worker, or start it if it is not running.

        Returns False if it could not be stopped. Raises ``UsageError`` if it cannot be started.
        """
        return self._restart([self._worker(worker_id)])[worker_id].result()

    def restart_healthy_workers(self, exclude_ids: Collection[str] = ()) -> dict[str, bool]:
        """Restart the workers that are running, and those that :meth:`stop_all_workers` stopped.

        No health check is run. Skips ``exclude_ids``, and workers that have failed, have finished, were
        stopped individually, or are waiting for a delayed start.
        """
        with self._lock:
            healthy = [
                worker
                for worker_id, worker in self._workers.items()
                if worker_id not in exclude_ids
                and (worker.status.state in _RUNNING or _was_stopped_by_stop_all(worker))
            ]
        started = {}
        for worker_id, future in self._restart(healthy).items():
            try:
                started[worker_id] = future.result()
            except UsageError as error:
                _log.error("%s was not restarted: %s", worker_id, error)
                started[worker_id] = False
        return started

    def kill_worker(self, worker_id: str, signal: str | int) -> bool:
        """Send a signal to a worker's main process.

        Unlike with :meth:`stop_worker`, a resulting exit is treated as unexpected. Returns False if the
        worker is not running. Raises ``UsageError`` if the signal is invalid.
        """
        worker = self._worker(worker_id)
        number = signal_number(signal, "signal")
        return self._run(lambda future: future.set_result(worker.send_signal(number)))

    # --- status and logs ---

    def get_worker_status(self, worker_id: str) -> WorkerStatus:
        """Return a worker's status without blocking. Raises ``UsageError`` if it is not registered."""
        return self._worker(worker_id).status

    def statuses(self) -> dict[str, WorkerStatus]:
        """Return the status of every worker in registration order, without blocking."""
        with self._lock:
            return {worker_id: worker.status for worker_id, worker in self._workers.items()}

    def full_log_directories(self) -> tuple[Path, ...]:
        """Return the worker log directories whose disk was full at the last check. Does not block."""
        return self._cached_context.log_files.full_directories if self._cached_context else ()

    def tail(self, worker_id: str, bytes_max: int = TAIL_BYTES, stream: str = "stderr") -> bytes:
        """Return the last ``bytes_max`` bytes of the worker's output since its latest start."""
        return self._context.log_files.tail(self._log_path(worker_id, stream), bytes_max)

    def read_log(
        self, worker_id: str, stream: str, offset: int | None = None, bytes_max: int = TAIL_BYTES
    ) -> LogPart:
        """Read part of a worker's log, across restarts and rotations.

        Args:
            worker_id: The worker whose log to read.
            stream: ``"stdout"`` or ``"stderr"``.
            offset: Position counted from the first byte ever written. If it has been rotated out, reading
                starts at the oldest retained byte. None reads the end of the log.
            bytes_max: Maximum number of bytes to return.
        """
        return self._context.log_files.read(self._log_path(worker_id, stream), offset, bytes_max)

    def advance_log(self, worker_id: str, stream: str, offset: int) -> None:
        """Keep log offsets monotonic after a worker's log was deleted and recreated.

        ``offset`` is how far a reader has already read, counted from the first byte ever written. If the log
        now ends before ``offset``, its offsets are shifted to begin at ``offset``.
        """
        self._context.log_files.advance(self._log_path(worker_id, stream), offset)

    def subscribe(self, callback: Callable[[WorkerEvent], None]) -> None:
        """Register a callback for worker events.

        The callback runs on the event loop thread. It must return quickly and must not start or stop
        workers. Exceptions are logged.
        """
        with self._lock:
            self._subscribers.append(callback)

    # --- adoption and shutdown ---

    def adopt(self) -> list[str]:
        """Adopt registered workers that a previous guard with the same ``state_dir`` left running.

        If a worker's main process has exited, its orphans are killed and subscribers are notified.

        Returns:
            The IDs of the adopted workers.
        """
        return self._adopt_workers(list(self._workers))

    def adopt_strangers(self) -> dict[str, WorkerConfig]:
        """Adopt *strangers*: unregistered workers left running by a guard with the same ``state_dir``.

        Returns:
            A partial configuration per worker ID, sufficient to stop the worker but not to restart it.
        """
        unregistered = unregistered_workers(self._records, self._workers)
        for worker_id, config in unregistered.items():
            self.register_worker_config(worker_id, config)
        if unregistered:
            self._adopt_workers(unregistered)
        return unregistered

    def close(self, stop: bool = True) -> None:
        """Shut down. With ``stop=False``, workers keep running and can be adopted later. Idempotent."""
        with self._lock:
            if self._closed:
                return
        if stop and self._workers:
            self._stop_all(Stop(StopReason.SHUTDOWN), force=False)
            orphans.wait_for_listeners([worker.key for worker in self._workers.values()], LISTENERS_WAIT_S)
        with self._lock:
            self._closed = True
        if (context := self._cached_context) is not None:
            context.loop.call_soon(partial(self._release_all, context))
            context.loop.close()
            context.log_files.close()
        if self._temporary:
            shutil.rmtree(self.state_dir, ignore_errors=True)

    def __enter__(self) -> ProcessManager:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def _publish(self, event: WorkerEvent) -> None:
        for callback in tuple(self._subscribers):
            try:
                callback(event)
            except Exception as error:  # noqa: BLE001 - log it and notify the remaining subscribers
                essential_threads.report(error)
                _log.exception("A worker event subscriber raised an exception for %s", event)

    def _adopt_workers(self, worker_ids: Collection[str]) -> list[str]:
        with self._lock:
            workers = dict(self._workers)
        survivors = Survivors(self._records, workers)
        adopted: list[str] = []
        self._run_on_loop(lambda: adopted.extend(survivors.adopt(worker_ids)))
        return adopted

    @property
    def _context(self) -> WorkerContext:
        with self._lock:
            if self._cached_context is None:
                if self._closed:
                    raise UsageError("this ProcessManager is closed; create a new one")
                loop = EventLoop("procguard-processes", self._sweeper.sweep)
                self._cached_context = WorkerContext(
                    loop=loop,
                    book=self._records,
                    log_files=LogFiles(),
                    reaper=Reaper(loop),
                    oom=OomWatch(),
                    logs=self.state_dir / LOGS,
                    orphans=OrphanFinder(),
                    end_orphans=self._sweeper.request,
                    publish=self._publish,
                )
                loop.call_soon(self._sweeper.reap)
            return self._cached_context

    def _worker(self, worker_id: str) -> Worker:
        with self._lock:
            worker = self._workers.get(worker_id)
            known = ", ".join(self._workers) or "none"
        if worker is None:
            raise UsageError(f"worker_id: {worker_id!r} is not registered; registered workers: {known}")
        return worker

    def _log_path(self, worker_id: str, stream: str) -> Path:
        worker = self._worker(worker_id)
        files = {"stdout": worker.log_file, "stderr": worker.error_file}
        if stream not in files:
            raise UsageError(f"stream: {stream!r} is invalid; use stdout or stderr")
        return files[stream]

    def _submit(self, call: Callable[[Future[bool]], None]) -> Future[bool]:
        if self._closed:
            raise UsageError("this ProcessManager is closed; create a new one")
        if self._pid != os.getpid():
            raise UsageError("this ProcessManager cannot be used in a forked child; create a new one")
        loop = self._context.loop
        if loop.is_current_thread:
            raise UsageError(
                "a subscriber callback cannot start or stop workers; call this from another thread"
            )
        return loop.submit(call)

    def _run(self, call: Callable[[Future[bool]], None]) -> bool:
        return self._submit(call).result()

    def _run_on_loop(self, call: Callable[[], None]) -> None:

        def run(future: Future[bool]) -> None:
            call()
            future.set_result(True)

        self._run(run)

    def _stop_all(self, stop: Stop, *, force: bool) -> dict[str, bool]:
        with self._lock:
            workers = list(self._workers.values())
        return self._stop(dict.fromkeys(workers, stop), force, with_all=True)

    def _stop(self, stops: Mapping[Worker, Stop], force: bool, *, with_all: bool = False) -> dict[str, bool]:
        futures = self._begin_stop(stops, force, with_all=with_all)
        return {worker_id: future.result() for worker_id, future in futures.items()}

    def _begin_stop(
        self, stops: Mapping[Worker, Stop], force: bool, *, with_all: bool = False
    ) -> dict[str, Future[bool]]:
        """Submit stop requests without waiting. ``with_all`` is True when stopping all workers."""

        def stop_one(worker: Worker, stop: Stop, future: Future[bool]) -> None:
            runs = worker.lifecycle.state in (*_RUNNING, WorkerState.WAITING)
            worker.stopped_by_stop_all = with_all and (runs or worker.stopped_by_stop_all)
            worker.stop(future, stop, force=force)

        return {
            worker.config.worker_id: self._submit(partial(stop_one, worker, stop))
            for worker, stop in stops.items()
        }

    def _restart(self, workers: Iterable[Worker]) -> dict[str, Future[bool]]:
        def restart_one(worker: Worker, future: Future[bool]) -> None:
            worker.stop(Future(), Stop(StopReason.OPERATOR, "to be restarted"), force=False)
            worker.start(future, 0.0, worker.environment, worker.output)

        return {worker.config.worker_id: self._submit(partial(restart_one, worker)) for worker in workers}

    def _release_all(self, context: WorkerContext) -> None:
        for worker in self._workers.values():
            worker.release()
        context.reaper.close()
        context.oom.close()
        context.orphans.close()


_RUNNING = (WorkerState.RUNNING, WorkerState.STARTING)


def _was_stopped_by_stop_all(worker: Worker) -> bool:
    return worker.stopped_by_stop_all and worker.lifecycle.stage is Stage.IDLE


class OrphanSweeper:
    """Terminates and reaps the orphans of all workers. Runs on the event loop thread.

    Requests are batched, so that one search per event loop iteration serves all workers.
    """

    def __init__(self, context: Callable[[], WorkerContext], workers: Callable[[], list[Worker]]) -> None:
        self._context = context
        self._workers = workers
        self._requested: dict[Worker, bool] = {}
        """Maps each worker with a pending request to whether its orphans should get SIGKILL."""

    def request(self, worker: Worker, kill: bool) -> None:
        self._requested[worker] = kill or self._requested.get(worker, False)

    def sweep(self) -> None:
        """Process the pending requests. Called at the end of each event loop iteration."""
        requested, self._requested = self._requested, {}
        searches = {worker: search for worker in requested if (search := worker.orphan_search)}
        if requested:
            found = self._context().orphans.find(searches.values(), self._managed_pids())
            for worker, search in searches.items():
                worker.end_orphans(found[search.key], kill=requested[worker])

    def reap(self) -> None:
        context = self._context()
        context.orphans.reap(self._managed_pids())
        context.loop.call_at("orphans", time.monotonic() + ORPHANS_INTERVAL_S, self.reap)

    def _managed_pids(self) -> list[int]:
        """Return the PIDs of the workers' main processes and of the ``Reaper``, which are not orphans."""
        main_pids = [worker.main_pid for worker in self._workers()]
        return [pid for pid in (*main_pids, self._context().reaper.pid) if pid is not None]
