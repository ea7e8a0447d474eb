"""Receives the workers' progress reports and watchdog timers, and notifies the agent of hung workers.

Progress reports arrive on a Unix socket. Timers, which workers set with torch's ``FileTimerClient``, arrive
on a named pipe. Workers that run an older ProcGuard release send their progress reports on the pipe too.

This module itself reports two kinds of hang: an expired timer, and uninterruptible sleep. Progress reports go
to the ``HangDetector``, which ``investigator`` and ``world_watch`` query for the other kinds.
"""

from __future__ import annotations

import json
import logging
import os
import select
import threading
import time
from collections.abc import Callable, Mapping
from concurrent import futures
from contextlib import ExitStack, closing, suppress
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from msgspec.structs import replace

from procguard.agent.hangs.detector import HangDetector
from procguard.agent.hangs.timers import StuckWorkers, Timer, Timers
from procguard.containment.parts import DIAGNOSIS, HANG_DETECTION
from procguard.errors import ProtocolError, StateError, UsageError
from procguard.process.health.events import Reported
from procguard.process.health.notify_socket import NotifySocket, socket_path
from procguard.process.health.stacks import take_stacks, threads
from procguard.system import proc
from procguard.system.deadlines import SuspensionDetector
from procguard.system.event_loop import EventLoop
from procguard.system.network import health_port
from procguard.system.stacks import STACK_SIGNAL
from procguard.wire.progress_messages import PIPE_VARIABLE, VARIABLE, parse

_log = logging.getLogger(__name__)

ENABLED_VARIABLE = "TORCHELASTIC_ENABLE_FILE_TIMER"
FILE_VARIABLE = "TORCHELASTIC_TIMER_FILE"
READ_BYTES = 1 << 16
FLUSH_TIMEOUT_S = 1.0


class Hang(NamedTuple):
    """A notification that a worker process is hung, or may be."""

    pid: int
    why: str
    """A description of the hang. Empty if this notification only delivers a stack dump before a timeout."""
    timer: Timer | None = None
    stacks: str = ""
    is_report_only: bool = False
    """Whether to only log the hang, without terminating any worker."""
    is_stuck: bool = False
    """Whether the process is in uninterruptible sleep (state D)."""


class SharedDetector:
    """Gives the launcher's threads one ``HangDetector``. Inside a ``with`` block, it has the current time."""

    def __init__(
        self,
        timeout: float | str | None,
        clock: Callable[[], float] = time.monotonic,
        *,
        allow_rollback: bool = False,
    ) -> None:
        self._detector = HangDetector(timeout, clock(), allow_rollback=allow_rollback)
        self._clock = clock
        self._lock = threading.Lock()
        self.interval_s = self._detector.interval_s
        self.is_enforced = self._detector.is_enforced

    def __enter__(self) -> HangDetector:
        self._lock.acquire()
        with HANG_DETECTION:
            self._detector.advance(self._clock())
        return self._detector

    def __exit__(self, *_: object) -> None:
        self._lock.release()

    @property
    def last_step(self) -> int | None:
        with self as detector:
            return detector.last_step


class Liveness:
    """Monitors the workers of one node.

    Args:
        environment: the agent's environment. Its ``TORCHELASTIC_*`` variables enable the individual checks.
        directory: where to create the socket and the pipe. If the agent is restarted with the same directory,
            surviving workers can report to the new agent. None uses a temporary directory.
        stuck_timeout_s: how long a worker may stay in uninterruptible sleep. If None, it is read from
            ``environment``.
        hangs: receives the workers' progress reports.
        on_hang: called from any thread, for an expired timer or a worker in uninterruptible sleep.
        stack: monitoring stops when the caller closes this ``ExitStack``.

    Raises:
        UsageError: an environment variable is invalid, or the health check port is in use.
    """

    def __init__(
        self,
        environment: Mapping[str, str],
        directory: Path | None,
        stuck_timeout_s: float | None,
        hangs: SharedDetector,
        on_hang: Callable[[Hang], None],
        stack: ExitStack,
    ) -> None:
        self._hangs = hangs
        self._on_hang = on_hang
        self._stuck = StuckWorkers.from_environment(environment, stuck_timeout_s)
        self._timers = Timers()
        self._next_timer_in_s = inf
        self._partial_line = b""
        self._responsive_at = time.monotonic()
        self._poll_at = self._responsive_at
        self._suspensions = SuspensionDetector(self._responsive_at, 2.0)
        self._loop: EventLoop | None = None
        self.worker_environment: dict[str, str] = {}
        try:
            self._open(directory, environment, stack)
        except (OSError, UsageError, StateError):  # not every file system has pipes and sockets
            try:
                temporary = TemporaryDirectory(prefix="procguard_progress_", ignore_cleanup_errors=True)
                self._open(Path(stack.enter_context(temporary)), environment, stack)
            except (OSError, UsageError, StateError) as error:
                if environment.get(ENABLED_VARIABLE) == "1":
                    raise
                _log.warning("Hang detection is unavailable: %s", error)
        if port := environment.get(health_port.PORT_ENV_VAR):
            stack.callback(health_port.HealthPort(port, self.get_idle_s).close)

    @HANG_DETECTION.function(even_if_off=True)
    def begin_round(self) -> None:
        """Discard the previous workers' timers. Call this before starting or restarting the workers."""
        if self._loop:
            self._loop.call_soon(self._timers.clear)

    @HANG_DETECTION.function(even_if_off=True)
    def flush(self) -> None:
        """Wait for the reports that the workers sent just before they exited."""

        def read(done: futures.Future[bool]) -> None:
            self._read_socket()
            done.set_result(True)

        if self._loop:
            futures.wait([self._loop.submit(read)], FLUSH_TIMEOUT_S)

    @HANG_DETECTION.function(even_if_off=True)
    def check(self, pids: Mapping[int, int]) -> None:
        """Record that the agent is responsive, and check its running workers for uninterruptible sleep.

        ``pids`` maps each running worker's local rank to its PID.
        """
        self._responsive_at = time.monotonic()
        states = {rank: proc.state_of(pid) for rank, pid in pids.items() if self._stuck.timeout_s}
        if (rank := self._stuck.check(states, self._responsive_at)) is not None:
            why = f"blocked in a system call for {self._stuck.timeout_s:g} s (state D)"
            self._on_hang(Hang(pids[rank], why, is_stuck=True))

    def get_idle_s(self) -> float:
        """Return how many seconds this node has been unresponsive, for the HTTP health check.

        The result is normally the time since the agent last called ``check``, which reveals a hung agent. If
        the workers are hung, the result is their idle time. Workers count as hung if their progress timeout
        has expired and no watchdog timer allows them more time.
        """
        with self._hangs as detector:
            overdue_s = detector.overdue_s if self._next_timer_in_s == inf else 0.0
        return overdue_s or time.monotonic() - self._responsive_at

    def _open(self, directory: Path | None, environment: Mapping[str, str], stack: ExitStack) -> None:
        if directory is None:
            raise FileNotFoundError
        has_timers = environment.get(ENABLED_VARIABLE) == "1"
        self._socket = stack.enter_context(closing(NotifySocket(socket_path(directory))))
        self._pipe, fd = _make_pipe(
            Path((has_timers and environment.get(FILE_VARIABLE)) or directory / "timers")
        )
        stack.callback(self._pipe.unlink, missing_ok=True)
        stack.callback(os.close, fd)
        loop = stack.enter_context(closing(EventLoop("procguard-progress", self._after_iteration)))
        self._loop = loop
        loop.add_reader(fd, lambda: self._read_pipe(fd))
        loop.add_reader(self._socket.fileno(), self._read_socket)
        self.worker_environment = {VARIABLE: str(self._socket.path), PIPE_VARIABLE: str(self._pipe)}
        self.worker_environment |= {FILE_VARIABLE: str(self._pipe)} if has_timers else {}

    # --- Event loop callbacks ---

    @HANG_DETECTION.function(even_if_off=True)
    def _after_iteration(self) -> None:
        assert self._loop is not None
        now = time.monotonic()
        self._timers.postpone(self._suspensions.tick(now))
        if now >= self._poll_at:
            self._poll_at = now + self._hangs.interval_s
            reports_lost = self._socket.repair(self._loop, self._read_socket)
            with self._hangs as detector:
                detector.poll(proc.state_of, reports_lost=reports_lost)
        for timer in self._timers.take_expired(time.time()):
            why = f"hung: its timer {timer.scope!r} expired {time.time() - timer.expires_at:.1f} s ago"
            is_report_only = timer.signal <= 0
            stacks = stacks_without_signal(timer.pid) if is_report_only else stacks_of(timer.pid)
            self._on_hang(Hang(timer.pid, why, timer, stacks, is_report_only))
        self._next_timer_in_s = self._timers.next_deadline() - time.time()
        self._loop.call_at("poll", min(self._poll_at, now + self._next_timer_in_s), lambda: None)

    @HANG_DETECTION.function(even_if_off=True)
    def _read_socket(self) -> None:
        for event in (event for datagram in self._socket.receive() for event in datagram.events):
            if isinstance(event, Reported):
                with self._hangs as detector:
                    detector.on_report(replace(event.report, pid=event.pid))  # the PID as the agent sees it

    @HANG_DETECTION.function(even_if_off=True)
    def _read_pipe(self, fd: int) -> None:
        *lines, unread = (self._partial_line + os.read(fd, READ_BYTES)).split(b"\n")
        self._partial_line = unread[-select.PIPE_BUF :]
        for line in lines:
            try:
                with self._hangs as detector:
                    # Only timer requests have a scope. A negative expiration time releases a timer.
                    if b'"scope_id"' not in line and (report := parse(line)):
                        detector.on_report(report)
                    elif (timer := self._timers.handle_request(line)).expires_at >= 0:
                        detector.timer_set(timer.pid)
            except ProtocolError as error:
                _log.warning("%s: %s", self._pipe, error)


@DIAGNOSIS.function(otherwise="")
def stacks_of(pid: int, *, may_use_console: bool = True) -> str:
    """Return a stack dump from py-spy or faulthandler, falling back to the thread states in ``/proc``.

    Call this only for a worker that is about to be terminated. faulthandler reads the frames of threads that
    are running, which can crash the process.
    """
    with suppress(OSError):  # faulthandler writes to the process's stderr
        if not may_use_console and os.path.samestat(os.stat(f"/proc/{pid}/fd/2"), os.fstat(2)):
            return stacks_without_signal(pid)
    found = take_stacks(pid, [(pid, STACK_SIGNAL)])
    return found.text or f"({found.by})\n{json.dumps(threads(pid), indent=1)}"


@DIAGNOSIS.function(otherwise="")
def stacks_without_signal(pid: int) -> str:
    """Like ``stacks_of``, but without faulthandler, and therefore safe for a worker that may continue."""
    return take_stacks(pid).text or json.dumps(threads(pid), indent=1)


def _make_pipe(path: Path) -> tuple[Path, int]:
    """Create a named pipe that no other agent reads, and return its path and file descriptor.

    The descriptor does not reach EOF when a writer closes the pipe.
    """
    with suppress(OSError):
        # This succeeds on a pipe only if it has a reader, in which case this agent needs another name.
        os.close(os.open(path, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC))
        path = path.with_name(f"{path.name}.{threading.get_native_id()}") if path.is_fifo() else path
    try:
        with suppress(FileNotFoundError):
            if path.is_fifo() or (path.is_file() and not path.stat().st_size):
                path.unlink()  # left by a killed agent, or a placeholder from mktemp
        os.mkfifo(path, 0o600)
        return path, os.open(path, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError as error:
        raise UsageError(
            f"{FILE_VARIABLE}: cannot create a named pipe at {path} ({error.strerror})"
        ) from None
