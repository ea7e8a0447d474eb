"""``HelperProcess``: runs a Python module in a child process that is killed after its parent exits."""

from __future__ import annotations

import ctypes
import logging
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from typing import Any

from procguard.system.fork_lock import fork_lock
from procguard.system.signals import signal_name
from procguard.system.threads import JobThread

_log = logging.getLogger(__name__)

STOP_TIMEOUT_S = 3.0
RESTART_INTERVAL_S = 2.0
"""The minimum time between two restarts."""
_PR_SET_PDEATHSIG = 1
_PR_GET_PDEATHSIG = 2
_EXEC_WITH_PDEATHSIG = f"""\
import ctypes, os, sys
ctypes.CDLL(None).prctl({_PR_SET_PDEATHSIG}, {signal.SIGKILL:d}, 0, 0, 0)
if os.getppid() == int(sys.argv[1]):
    os.execv(sys.argv[2], sys.argv[2:])
"""
"""A script that sets the parent-death signal and then executes the helper.

``preexec_fn`` is not used for this, because it can deadlock in a process that has threads.
"""


class HelperProcess:
    """Starts ``python -m module *arguments`` in its own session, so that Ctrl-C does not reach it.

    The kernel kills the helper if this process exits for any reason. The helper's own children are not
    tracked; use ``ProcessManager`` for process trees.

    Args:
        options: Passed to ``subprocess.Popen``.

    Raises:
        OSError: The process cannot be started.
    """

    process: subprocess.Popen[bytes]
    """The most recently started process."""

    def __init__(self, module: str, *arguments: str, **options: Any) -> None:
        wrapper = [sys.executable, "-I", "-S", "-c", _EXEC_WITH_PDEATHSIG, str(os.getpid())]
        self._command = [*wrapper, sys.executable, "-m", module, *arguments]
        self._options = options
        self._closed = threading.Event()
        # PR_SET_PDEATHSIG fires when the parent *thread* exits, so spawn from a dedicated, long-lived thread.
        self._thread = JobThread("procguard-helper")
        try:
            self._thread.submit(self._start).result()
        except BaseException:
            self._thread.close(STOP_TIMEOUT_S)
            raise

    def keep_running(self, name: str, delay_s: float, *, only_if_killed: bool = False) -> None:
        """Restart the helper ``delay_s`` after each exit, until ``close``. ``name`` is for log messages.

        With ``only_if_killed``, restart the helper only if a signal terminated it.
        """

        def restart_after_exits() -> None:
            earliest = 0.0
            while (code := self.process.wait()) < 0 or not only_if_killed:
                if self._closed.wait(max(delay_s, earliest - time.monotonic())):
                    return
                earliest = time.monotonic() + RESTART_INTERVAL_S
                try:
                    self._start()
                except OSError as error:
                    _log.warning("Failed to restart %s: %s", name, error)
                    continue
                if self._closed.is_set():  # close() raced with this restart
                    return
                _log.warning("Restarted %s, which %s", name, describe_exit(code))

        self._thread.call(restart_after_exits)

    def close(self, stop_signal: int = signal.SIGTERM) -> None:
        """Signal the helper, kill it after a timeout, and wait for it to exit."""
        self._closed.set()
        self.process.send_signal(stop_signal)
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(STOP_TIMEOUT_S)
        self.process.kill()
        self._thread.close(STOP_TIMEOUT_S)  # kills any just-restarted helper, via PDEATHSIG
        self.process.wait()

    def _start(self) -> None:
        with fork_lock:
            self.process = subprocess.Popen(
                self._command, stdin=subprocess.DEVNULL, start_new_session=True, **self._options
            )


def linger_after_parent_exit(seconds: float) -> None:
    """Delay killing this helper until ``seconds`` after its parent exits. Does nothing outside a helper.

    A lighthouse uses that time to announce that the workers of its killed launcher have exited.
    """
    prctl = ctypes.CDLL(None).prctl
    current = ctypes.c_int()
    parent = os.getppid()
    prctl(_PR_GET_PDEATHSIG, ctypes.byref(current), 0, 0, 0)
    if current.value == signal.SIGKILL and parent:
        # Use SIGCONT as the parent-death signal, because it also wakes a suspended helper. The signal handler
        # starts a timer, whose SIGALRM terminates the helper.
        def start_timer(*_: object) -> None:
            if os.getppid() != parent:
                signal.signal(signal.SIGALRM, signal.SIG_DFL)  # the helper may have ignored it
                signal.setitimer(signal.ITIMER_REAL, seconds)

        signal.signal(signal.SIGCONT, start_timer)
        prctl(_PR_SET_PDEATHSIG, int(signal.SIGCONT), 0, 0, 0)


def describe_exit(code: int) -> str:
    """Describe a ``Popen.returncode``, as in "was killed by SIGKILL"."""
    return f"was killed by {signal_name(-code)}" if code < 0 else f"exited with code {code}"
