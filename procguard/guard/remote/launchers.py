"""Tracks the launchers that are registered with the guard (the process supervisor).

A *launcher* is a ``procguard-worker`` process that runs one worker on another machine. It is considered
*lost* when its heartbeats time out.

Each launcher has a ``RemoteSession``, a state machine that emits *effects*: notifications such as a worker
failure or a command result. This module adds locking, timers and persistence. Effects are delivered in order
on a dedicated thread, so that callbacks never block HTTP requests.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial
from math import inf
from pathlib import Path

from pydantic import BaseModel

from procguard.config.worker import WorkerConfig, error_file_of, parse_worker
from procguard.errors import Conflict, NotRegistered, UsageError
from procguard.guard.remote.launcher_list import KnownLauncher, LauncherList
from procguard.guard.remote.log_copy import LogCopy
from procguard.guard.remote.messages import (
    Heartbeat,
    HeartbeatAnswer,
    Registered,
    Registration,
    RemoteCommand,
)
from procguard.guard.remote.session import CommandDone, Effect, Forgotten, LauncherConnected, RemoteSession
from procguard.process.log_offsets import LogPart
from procguard.system.event_loop import EventLoop

_log = logging.getLogger(__name__)

WORKERS_COUNT_MAX = 10_000
HEARTBEATS_PER_TIMEOUT = 4
STALL_THRESHOLD_S = 1.0
"""If a timeout check runs this many seconds late, the guard assumes that its own process stalled.

It then resets all heartbeat deadlines, so that the stall is not blamed on the launchers.
"""
LOGS = "logs"
SETTINGS_USED_BY_GUARD = frozenset(
    {
        *("max_restarts", "restart_window", "restart_delay", "restart_delay_max", "restart"),
        *("stop_signal", "stop_timeout", "start_period", "takes_tasks", "tasks", "log_rotation"),
    }
)


class RemoteWorkerView(BaseModel):
    """A launcher and its worker, for display. Times are Unix seconds on the guard's machine."""

    worker_id: str
    host: str
    launcher_pid: int
    command: tuple[str, ...]
    connected: bool
    """The launcher has reported within the heartbeat timeout."""
    registered_at: float
    heard_at: float


class Launchers:
    """The launcher registry. Thread-safe, and never blocks on a launcher, a worker or the network.

    Args:
        directory: where to store the registrations and the copies of the workers' logs.
        recovers: whether this guard restarts failed workers.
        is_local: returns whether a worker ID belongs to one of the guard's local workers.
        has_local: returns whether any local worker is running.
        on_effect: called on the event loop thread with every effect except command results.
    """

    def __init__(
        self,
        directory: Path,
        heartbeat_timeout_s: float,
        *,
        recovers: bool,
        is_local: Callable[[str], bool],
        has_local: Callable[[], bool] = lambda: False,
        on_effect: Callable[[Effect], object],
        clock: Callable[[], float] = time.monotonic,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self._directory = directory
        self._timeout_s = heartbeat_timeout_s
        self._recovers = recovers
        self._is_local = is_local
        self._has_local = has_local
        self._on_effect = on_effect
        self._clock = clock
        self._wall_clock = wall_clock
        self.epoch = int(wall_clock() * 1000)
        """Identifies this run of the guard. A launcher that sends another epoch must register again."""
        self._lock = threading.RLock()
        self._sessions: dict[str, RemoteSession] = {}
        self._configs: dict[str, WorkerConfig] = {}
        self._registered_at: dict[str, float] = {}
        self._heard_at: dict[str, float] = {}
        self._logs: dict[tuple[str, str], LogCopy] = {}
        self._futures: dict[tuple[str, int], Future[CommandDone]] = {}
        self._launcher_list = LauncherList(directory)
        self._command_callbacks: list[Callable[[str], None]] = []
        self._loop: EventLoop | None = None
        self._next_check_at = inf

    # --- lifecycle

    def start(self) -> None:
        """Restore the saved registrations and start enforcing heartbeat timeouts."""
        with self._lock:
            if self._loop is None:
                self._loop = EventLoop("procguard-launchers", lambda: None, self._clock)
                for worker_id, known in self._launcher_list.read().items():
                    self._add(known)
                    _log.info(
                        "%s: waiting for its launcher on %s to reconnect", worker_id, known.registration.host
                    )
                self._loop.call_soon(self._check_timeouts)

    def close(self) -> None:
        """Stop accepting heartbeats and fail all pending commands. The workers keep running."""
        with self._lock:
            loop, self._loop = self._loop, None
            waiting, self._futures = self._futures, {}
            if loop is not None:
                self._save()
        for (worker_id, number), future in waiting.items():
            future.set_result(CommandDone(worker_id, number, False, "the guard is shutting down"))
        if loop is not None:
            loop.close()

    # --- for the HTTP server

    def register(self, registration: Registration) -> Registered:
        """Register a new or reconnecting launcher.

        Raises:
            Conflict: a connected launcher or a local worker already uses this worker ID.
            UsageError: the worker's settings are invalid.
        """
        worker_id = registration.worker_id
        if self._is_local(worker_id):
            raise Conflict(
                f"worker_id = {worker_id!r} is used by a local worker of the guard; choose another name"
            )
        config = parse_worker_config(registration)
        with self._lock:
            if self._loop is None:
                raise NotRegistered("the guard is starting or shutting down; register again")
            if (session := self._sessions.get(worker_id)) is None:
                self._add(KnownLauncher(registration=registration))
            else:
                self._dispatch(session.register(registration, self._clock()))
                self._configs[worker_id] = config
            self._dispatch([LauncherConnected(worker_id)])
            self._start_reconnect_timeouts()
            self._registered_at[worker_id] = self._heard_at[worker_id] = self._wall_clock()
            self._save()
            self._loop.call_soon(self._check_timeouts)
            log_ends = {stream: self._log_copy(worker_id, stream).end for stream in self.log_paths(worker_id)}
        _log.info("%s: launcher on %s registered (pid %d)", worker_id, registration.host, registration.pid)
        return Registered(
            epoch=self.epoch,
            heartbeat_interval_s=self._timeout_s / HEARTBEATS_PER_TIMEOUT,
            heartbeat_timeout_s=self._timeout_s,
            recovers=self._recovers,
            log_ends=log_ends,
        )

    def heartbeat(self, worker_id: str, heartbeat: Heartbeat) -> HeartbeatAnswer:
        """Process a launcher's heartbeat, and return the commands that the launcher has not received yet.

        Raises:
            NotRegistered: the launcher must register first.
        """
        with self._locked_session(worker_id, heartbeat.launcher_id) as session:
            if heartbeat.epoch != self.epoch:
                raise NotRegistered(f"{worker_id}: the guard has restarted; register again")
            was_lost = session.lost
            known_facts = session.facts
            effects = session.heartbeat(heartbeat, self._clock())
            if session.facts != known_facts:
                self._save()  # before the answer, which makes the launcher forget its events
            self._dispatch(effects)
            self._heard_at[worker_id] = self._wall_clock()
            if was_lost:
                _log.info("%s: launcher on %s reconnected", worker_id, session.registration.host)
                self._start_reconnect_timeouts()
                self._call_soon(self._check_timeouts)
            return self.answer(worker_id, heartbeat.received)

    def answer(self, worker_id: str, received: int) -> HeartbeatAnswer:
        """Return the launcher's pending commands. The server uses this to answer a long-polling heartbeat.

        Args:
            received: the sequence number of the last command that the launcher received.

        Raises:
            NotRegistered: the launcher must register first.
        """
        with self._locked_session(worker_id) as session:
            commands = session.commands_after(received)
            return HeartbeatAnswer(epoch=self.epoch, event_seq=session.event_seq, commands=commands)

    def append_log(self, worker_id: str, launcher_id: str, stream: str, offset: int, content: bytes) -> int:
        """Store a chunk of a worker's output, and return the offset at which the next chunk should begin.

        Bytes that are already stored are ignored. An ``offset`` past the end leaves a gap in the stored log.

        Raises:
            NotRegistered: the launcher must register first.
            UsageError: there is no such stream.
        """
        with self._locked_session(worker_id, launcher_id):
            log = self._log_copy(worker_id, stream)
        return log.append(offset, content)

    def on_command(self, callback: Callable[[str], None]) -> None:
        """Call ``callback(worker_id)`` for each new command. It may run on any thread and must not block."""
        self._command_callbacks.append(callback)

    def forget(self, worker_id: str) -> None:
        """Remove a worker whose machine is permanently gone.

        Any tasks (units of work) that this worker owned go to the next worker that starts.

        Raises:
            UsageError: there is no remote worker with this ID.
            Conflict: its launcher is still connected.
        """
        with self._lock:
            session = self._sessions.get(worker_id)
            if session is None:
                known = ", ".join(self._sessions) or "none"
                raise UsageError(f"no worker {worker_id!r} on another machine; remote workers: {known}")
            if not session.lost:
                raise Conflict(f"{worker_id}: its launcher is still connected; stop the launcher first")
            del self._sessions[worker_id], self._configs[worker_id]
            self._registered_at.pop(worker_id, None)
            self._heard_at.pop(worker_id, None)
            self._logs = {
                (owner, stream): copy for (owner, stream), copy in self._logs.items() if owner != worker_id
            }
            self._save()
            self._dispatch([Forgotten(worker_id)])
        _log.info("%s was removed by an operator", worker_id)

    def remote_workers(self) -> list[RemoteWorkerView]:
        """Return all known launchers, sorted by worker ID."""
        with self._lock:
            return [
                RemoteWorkerView(
                    worker_id=worker_id,
                    host=session.registration.host,
                    launcher_pid=session.registration.pid,
                    command=session.registration.command,
                    connected=not session.lost,
                    registered_at=self._registered_at.get(worker_id, 0.0),
                    heard_at=self._heard_at.get(worker_id, 0.0),
                )
                for worker_id, session in sorted(self._sessions.items())
            ]

    # --- for the guard

    def sessions(self) -> dict[str, RemoteSession]:
        """Return the sessions by worker ID. Callers must not modify them."""
        with self._lock:
            return dict(self._sessions)

    def config_of(self, worker_id: str) -> WorkerConfig | None:
        return self._configs.get(worker_id)

    def send_command(self, worker_id: str, command: RemoteCommand) -> Future[CommandDone]:
        """Queue a command. The future completes when the launcher reports a result or is lost."""
        future: Future[CommandDone] = Future()
        with self._lock:
            session = self._sessions.get(worker_id)
            if session is None or self._loop is None:
                future.set_result(CommandDone(worker_id, 0, False, "its launcher is no longer registered"))
                return future
            number, effects = session.command(command)
            self._futures[worker_id, number] = future
            self._dispatch(effects)
            if session.lost:  # starts and stops stay queued, even across a guard restart
                self._save()
        for callback in self._command_callbacks:
            callback(worker_id)
        return future

    def log_paths(self, worker_id: str) -> dict[str, Path]:
        log_file = self._directory / LOGS / f"{worker_id}.log"
        return {"stdout": log_file, "stderr": error_file_of(log_file)}

    def read_log(self, worker_id: str, stream: str, offset: int | None, bytes_max: int) -> LogPart:
        """Read from the guard's copy of a worker's log. Raises ``UsageError`` for an unknown stream."""
        with self._lock:
            log = self._log_copy(worker_id, stream)
        return log.read(offset, bytes_max)

    # --- internals; ``_locked_session`` takes the lock, and the others require it

    @contextmanager
    def _locked_session(self, worker_id: str, launcher_id: str | None = None) -> Iterator[RemoteSession]:
        with self._lock:
            session = self._sessions.get(worker_id)
            if session is None or self._loop is None or self._is_local(worker_id):
                raise NotRegistered(f"{worker_id}: unknown launcher; register first")
            if launcher_id not in (None, session.registration.launcher_id):
                raise NotRegistered(f"{worker_id}: another launcher is registered; register first")
            yield session

    def _add(self, known: KnownLauncher) -> None:
        if len(self._sessions) >= WORKERS_COUNT_MAX:
            raise Conflict(f"this guard has reached its limit of {WORKERS_COUNT_MAX} remote workers")
        worker_id = known.registration.worker_id
        self._configs[worker_id] = parse_worker_config(known.registration)
        self._sessions[worker_id] = RemoteSession(
            known.registration,
            self._timeout_s,
            self._clock(),
            lost=known.lost,
            commands=known.commands,
            ending=known.ending,
        )

    def _start_reconnect_timeouts(self) -> None:
        """Give a reconnect deadline to each launcher that was lost while all workers were unreachable.

        While all workers are unreachable, the guard suspects its own network and reports no failures. This
        method is called when any launcher connects, which shows that the network works again.
        """
        now = self._clock()
        for session in self._sessions.values():
            session.isolation_ended(now)

    def _log_copy(self, worker_id: str, stream: str) -> LogCopy:
        paths = self.log_paths(worker_id)
        if stream not in paths:
            raise UsageError(f"stream: {stream!r} is invalid; use {' or '.join(paths)}")
        if (worker_id, stream) not in self._logs:
            rotation = self._configs[worker_id].log_rotation
            copy = LogCopy(paths[stream], rotation.max_bytes, rotation.backups)
            self._logs[worker_id, stream] = copy
        return self._logs[worker_id, stream]

    def _save(self) -> None:
        self._launcher_list.write(
            {
                worker_id: KnownLauncher(
                    registration=session.registration.model_copy(update={"worker": session.worker}),
                    lost=session.lost,
                    commands=session.commands_after(0) if session.lost else (),
                    ending=session.ending,
                )
                for worker_id, session in self._sessions.items()
            }
        )

    def _dispatch(self, effects: Iterable[Effect]) -> None:
        """Queue effects for delivery. The caller must hold the lock, so that they stay in order."""
        for effect in effects:
            self._call_soon(partial(self._deliver, effect))

    def _call_soon(self, call: Callable[[], None]) -> None:
        if self._loop is not None:
            self._loop.call_soon(call)

    # --- on the event loop thread

    def _deliver(self, effect: Effect) -> None:
        if not isinstance(effect, CommandDone):
            self._on_effect(effect)
            return
        with self._lock:
            future = self._futures.pop((effect.worker_id, effect.number), None)
        if future is not None:
            future.set_result(effect)

    def _check_timeouts(self) -> None:
        with self._lock:
            if self._loop is None:
                return
            now = self._clock()
            if now > self._next_check_at + STALL_THRESHOLD_S:
                _log.warning("The guard stalled; resetting launcher heartbeat deadlines")
                for session in self._sessions.values():
                    session.heard_at = now
            lost = [session for session in self._sessions.values() if session.next_deadline() <= now]
            reaches_others = self._reaches_any_worker(now)
            for session in lost:
                _log.warning("%s: %s", session.worker_id, session.timeout_text)
                self._dispatch(session.time_passed(now, reaches_others=reaches_others))
            if lost:
                self._save()
            deadlines = [session.next_deadline() for session in self._sessions.values()]
            self._next_check_at = min(deadlines, default=inf)
            self._loop.call_at("silence", self._next_check_at, self._check_timeouts)

    def _reaches_any_worker(self, now: float) -> bool:
        # After a network outage, the launchers time out one after another. Those that are about to time out
        # must not count as reachable.
        recently = now - self._timeout_s / 2
        return self._has_local() or any(session.heard_at > recently for session in self._sessions.values())


def parse_worker_config(registration: Registration) -> WorkerConfig:
    settings = {key: value for key, value in registration.settings.items() if key in SETTINGS_USED_BY_GUARD}
    return parse_worker(registration.worker_id, {**settings, "command": list(registration.command)})
