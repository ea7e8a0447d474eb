"""``python -m procguard.demo.keeper MARK``: cleans up a run's processes if the demo is killed.

The demo holds the write end of this process's stdin, which closes however the demo exits. The keeper then
kills every process that has the run's marker in its environment. Unlike a PID list, this cannot miss the
newest process, and it also finds listeners, which run in their own sessions.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from contextlib import suppress

import psutil

MARK = "PROCGUARD_DEMO_RUN"
"""The marker environment variable. Its value is the run's unique directory."""
SWEEP_PAUSE_S = 0.02
SWEEPS_MAX = 250
"""Five seconds. A process that survives this long is stuck in an uninterruptible system call."""


def sweep(mark: str) -> None:
    """Kill all processes with this marker, and wait a bounded time for them to exit."""
    for _ in range(SWEEPS_MAX):
        found = [process for process in psutil.process_iter() if _carries(process, mark)]
        if not found:
            return
        for process in found:
            with suppress(psutil.Error):  # already exited
                process.kill()
        time.sleep(SWEEP_PAUSE_S)


def _carries(process: psutil.Process, mark: str) -> bool:
    try:
        return process.pid != os.getpid() and process.environ().get(MARK) == mark
    except psutil.Error:  # already exited, or owned by another user
        return False


def main(mark: str) -> None:
    """Wait for the demo to exit, then kill its remaining processes."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    sys.stdin.buffer.read()
    sweep(mark)


if __name__ == "__main__":
    main(sys.argv[1])
