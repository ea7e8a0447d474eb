"""Manages the *reaper*, a watchdog process that kills workers if their supervisor dies.

This implements ``on_supervisor_death: kill``. The reaper runs ``reaper_program``, and recognizes each worker
by a unique *token* in the worker's environment.

The reaper is started on first use and restarted if it exits, up to ``STARTS_MAX`` starts in total. If the
supervisor dies while the reaper is down, the workers keep running.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import subprocess
import sys
from pathlib import Path

from procguard.process.reaper_program import KEY_LENGTH, QUIT
from procguard.system import proc
from procguard.system.event_loop import EventLoop
from procguard.system.fork_lock import fork_lock
from procguard.system.kernel_calls import pidfd_open

_log = logging.getLogger(__name__)

PROGRAM = Path(__file__).with_name("reaper_program.py")
STARTS_MAX = 5
QUIT_TIMEOUT_S = 2.0


class Reaper:
    """A handle to the reaper process. Use it only on the supervisor's event loop thread."""

    def __init__(self, loop: EventLoop) -> None:
        self._loop = loop
        self._process: subprocess.Popen[bytes] | None = None
        self._pidfd = -1
        self._tokens: dict[str, str] = {}
        self._starts = 0

    @property
    def pid(self) -> int | None:
        """The reaper's PID, or None if it is not running."""
        return self._process.pid if self._process else None

    def add(self, token: str) -> None:
        """Register a worker's token with the reaper. Call this before starting the worker."""
        # The prefix identifies the worker, so each start replaces the token of that worker's previous start.
        self._tokens[token[:KEY_LENGTH]] = token
        if self._process is None:
            self._start()
        else:
            self._send(token)

    def close(self) -> None:
        """Stop the reaper without killing any workers, for a graceful shutdown."""
        reaper, self._process = self._process, None
        if reaper is None:
            return
        self._loop.remove_reader(self._pidfd)
        os.close(self._pidfd)
        assert reaper.stdin is not None
        with contextlib.suppress(OSError):
            os.write(reaper.stdin.fileno(), f"{QUIT}\n".encode())
        try:
            reaper.wait(QUIT_TIMEOUT_S)
        except subprocess.TimeoutExpired:  # e.g. the reaper was stopped by SIGSTOP
            reaper.kill()
            reaper.wait()
        _close_pipe(reaper)

    def _start(self) -> None:
        stat = proc.find_stat(os.getpid())
        if self._starts >= STARTS_MAX or stat is None:
            _log.error("The reaper process keeps exiting; on_supervisor_death: kill will have no effect")
            return
        self._starts += 1
        command = [sys.executable, "-I", "-S", str(PROGRAM), str(os.getpid()), str(stat.start_ticks)]
        try:
            with fork_lock:
                self._process = subprocess.Popen(
                    command,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    start_new_session=True,
                )
            self._pidfd = pidfd_open(self._process.pid)
        except OSError as error:
            _log.error(
                "Cannot start the reaper process (%s); on_supervisor_death: kill will have no effect", error
            )
            if self._process is not None:  # it has started, but cannot be watched
                self._process.kill()
                self._process.wait()
                _close_pipe(self._process)
                self._process = None
            return
        assert self._process.stdin is not None
        os.set_blocking(self._process.stdin.fileno(), False)
        self._loop.add_reader(self._pidfd, self._restart)
        for token in self._tokens.values():
            self._send(token)

    def _send(self, token: str) -> None:
        assert self._process is not None and self._process.stdin is not None
        try:
            os.write(self._process.stdin.fileno(), f"{token}\n".encode())
        except BrokenPipeError:  # the reaper just exited, and _restart resends the tokens
            pass
        except BlockingIOError:
            _log.error("The reaper process (pid %d) is unresponsive; restarting it", self._process.pid)
            self._process.send_signal(signal.SIGKILL)

    def _restart(self) -> None:
        self._loop.remove_reader(self._pidfd)
        os.close(self._pidfd)
        reaper, self._process = self._process, None
        assert reaper is not None
        reaper.wait()
        _close_pipe(reaper)
        _log.warning("The reaper process (pid %d) exited; restarting it", reaper.pid)
        self._start()


def _close_pipe(reaper: subprocess.Popen[bytes]) -> None:
    assert reaper.stdin is not None
    with contextlib.suppress(OSError):
        reaper.stdin.close()
