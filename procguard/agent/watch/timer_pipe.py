"""``TimerPipe``: the named pipe by which workers set their timers and tell their steps, and the thread that
reads it."""

from __future__ import annotations

import contextlib
import logging
import os
import select
import threading
import time
from collections.abc import Callable
from pathlib import Path

from procguard.agent.watch import steps
from procguard.agent.watch.steps import Report
from procguard.agent.watch.timers import Timer, Timers
from procguard.errors import ProtocolError, UsageError
from procguard.system.wakeup import Wakeup

_log = logging.getLogger(__name__)

ENABLED_VARIABLE = "TORCHELASTIC_ENABLE_FILE_TIMER"
FILE_VARIABLE = "TORCHELASTIC_TIMER_FILE"
READ_BYTES = 1 << 16
WAIT_S_MAX = 3600.0


class TimerPipe:
    """Thread-safe.

    Args:
        path: of the pipe. Another agent may have one there: then this one gets a name of its own.
        expired: called, on a thread of its own, with each timer that has.
        reported: called, on the same, with what a worker says of its steps, and with the pid of one that
            sets a timer.

    Raises:
        UsageError: no pipe can be made there.
    """

    def __init__(
        self, path: Path, expired: Callable[[Timer], None], reported: Callable[[Report | int], None]
    ) -> None:
        self.path, self._pipe = _made(path)
        self.heard_at: float | None = None
        """When a worker of this round last said something (Unix seconds)."""
        self._expired, self._reported = expired, reported
        self._timers = Timers()
        self._lock = threading.Lock()
        self._wakeup = Wakeup()
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="procguard-timers", daemon=True)
        self._thread.start()

    @property
    def is_waiting(self) -> bool:
        """Whether a worker is within a time that it has named."""
        with self._lock:
            return time.time() < self._timers.next_deadline() < float("inf")

    def begin_round(self) -> None:
        """The workers that have set timers are gone."""
        with self._lock:
            self._timers.clear()
        self.heard_at = None

    def close(self) -> None:
        """Remove the pipe."""
        self._is_closed = True
        self._wakeup.wake()
        self._thread.join()
        os.close(self._pipe)
        self._wakeup.close()
        with contextlib.suppress(OSError):
            self.path.unlink()

    def _run(self) -> None:
        poll = select.poll()
        poll.register(self._pipe, select.POLLIN)
        poll.register(self._wakeup.fileno(), select.POLLIN)
        unread = b""
        while not self._is_closed:
            with self._lock:
                expired = self._timers.take_expired(time.time())
                wait_s = min(self._timers.next_deadline() - time.time(), WAIT_S_MAX)
            for timer in expired:
                self._expired(timer)
            if poll.poll(max(0.0, wait_s) * 1000):
                with contextlib.suppress(BlockingIOError):
                    *lines, unread = (unread + os.read(self._pipe, READ_BYTES)).split(b"\n")
                    self._take(lines)
                    unread = unread[-select.PIPE_BUF :]

    def _take(self, lines: list[bytes]) -> None:
        for line in lines:
            try:
                if (report := steps.parse(line)) is not None:
                    self._reported(report)
                else:
                    with self._lock:
                        timer = self._timers.take(line)
                    if timer.expires_at >= 0:
                        self._reported(timer.pid)
                self.heard_at = time.time()
            except ProtocolError as error:
                _log.warning("%s: %s", self.path, error)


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
