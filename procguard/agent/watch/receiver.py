"""Receives the workers' progress reports, and the timers that they set with torch's ``FileTimerClient``.

Timers come through a named pipe, as do the reports of workers that run an earlier release.
"""

from __future__ import annotations

import contextlib
import logging
import os
import select
import time
from collections.abc import Callable
from math import inf
from pathlib import Path

from msgspec.structs import replace

from procguard.agent.watch.step_watch import StepWatch
from procguard.agent.watch.timers import Timer, Timers
from procguard.errors import ProtocolError, UsageError
from procguard.process.health.events import Reported
from procguard.process.health.notify_socket import NotifySocket, socket_path
from procguard.system import proc
from procguard.system.deadlines import Suspensions
from procguard.system.event_loop import EventLoop
from procguard.wire import progress_messages

_log = logging.getLogger(__name__)

ENABLED_VARIABLE = "TORCHELASTIC_ENABLE_FILE_TIMER"
FILE_VARIABLE = "TORCHELASTIC_TIMER_FILE"
READ_BYTES = 1 << 16


class Receiver:
    """Runs on a thread of its own. Raises ``UsageError`` or ``StateError`` if it cannot create its files.

    Args:
        pipe: its path. If another agent reads that, this one uses a name of its own. Default: in ``folder``.
        expired: called with each timer that expires.
    """

    def __init__(
        self, folder: Path, pipe: Path | None, steps: StepWatch, expired: Callable[[Timer], None]
    ) -> None:
        self._steps, self._expired = steps, expired
        self._timers, self._unread, self._poll_at = Timers(), b"", 0.0
        self.has_timer = False
        """Whether a worker is within a time that it has set."""
        self._suspensions = Suspensions(time.monotonic(), 2.0)
        with contextlib.ExitStack() as stack:
            self.socket = stack.enter_context(contextlib.closing(NotifySocket(socket_path(folder))))
            self.pipe, self._pipe_fd = _made(pipe or folder / "timers")
            stack.callback(self.pipe.unlink, missing_ok=True)
            stack.callback(os.close, self._pipe_fd)
            self._loop = EventLoop("procguard-progress", self._end_of_turn)
            stack.callback(self._loop.close)
            self.close = stack.pop_all().close
        self._loop.add_reader(self._pipe_fd, self._read_pipe)
        self._loop.add_reader(self.socket.fileno(), self._read_socket)
        self.begin_round()

    def begin_round(self) -> None:
        """Forget the timers of the previous workers."""
        self._loop.call_soon(self._timers.clear)

    def _end_of_turn(self) -> None:
        now = time.monotonic()
        self._timers.postpone(self._suspensions.since_last(now))
        if now >= self._poll_at:
            self._poll_at = now + self._steps.interval_s
            self._steps.poll(proc.state_of)
            if self.socket.repair(self._loop, self._read_socket):
                self._steps.channel_lost()
        for timer in self._timers.take_expired(time.time()):
            self._expired(timer)
        timer_s = self._timers.next_deadline() - time.time()
        self.has_timer = timer_s < inf
        self._loop.call_at("poll", min(self._poll_at, now + timer_s), lambda: None)

    def _read_socket(self) -> None:
        for event in (event for datagram in self.socket.receive() for event in datagram.events):
            if isinstance(event, Reported):
                self._steps.hear(replace(event.report, pid=event.pid))  # in this PID namespace

    def _read_pipe(self) -> None:
        *lines, unread = (self._unread + os.read(self._pipe_fd, READ_BYTES)).split(b"\n")
        self._unread = unread[-select.PIPE_BUF :]
        for line in lines:
            try:
                if b'"scope_id"' not in line and (report := progress_messages.parse(line)):
                    self._steps.hear(report)
                elif (timer := self._timers.take(line)).expires_at >= 0:
                    self._steps.timer_set(timer.pid)
            except ProtocolError as error:
                _log.warning("%s: %s", self.pipe, error)


def _made(path: Path) -> tuple[Path, int]:
    """A pipe that nobody else reads, and a descriptor that sees no end when a writer closes it."""
    if _has_reader(path):
        path = path.with_name(f"{path.name}.{os.getpid()}")
    try:
        with contextlib.suppress(FileNotFoundError):
            if path.is_fifo() or (path.is_file() and not path.stat().st_size):
                path.unlink()  # left by a killed agent, or a placeholder from mktemp
        os.mkfifo(path, 0o600)
        return path, os.open(path, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError as error:
        raise UsageError(
            f"{FILE_VARIABLE}: cannot create a named pipe at {path} ({error.strerror})"
        ) from None


def _has_reader(path: Path) -> bool:
    try:
        os.close(os.open(path, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC))
        return path.is_fifo()
    except OSError:
        return False
