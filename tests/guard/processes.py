"""Helpers that inspect real processes and wait for them with a deadline."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from procguard.process.manager import Exit, ProcessManager, WorkerEnded, WorkerEvent, WorkerStarted
from procguard.process.orphans import find_by_token, tokens_of
from procguard.system import proc
from procguard.wire.guard_messages import PROCESS_TAGS_VARIABLE
from tests.harness.waiting import lines, until

MARK = "TEST_OF_PROCESSES"

SLEEP_FOREVER = ["sleep", "1000"]
IGNORES_TERM = ["sh", "-c", "trap '' TERM; echo deaf; while :; do sleep 0.05; done"]


def python(code: str) -> list[str]:
    return [sys.executable, "-S", "-c", code]


def lives(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    stat = proc.find_stat(pid)
    return stat is not None and not stat.ended


def live_pids_of(manager: ProcessManager, worker_id: str) -> list[int]:
    """Return the PIDs of the processes from all runs of this worker, oldest first."""
    key = manager._records.key_of(worker_id)
    return [found.pid for _, found in find_by_token({key}).get(key, [])]


def kill(pid: int) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


@contextmanager
def process(
    command: list[str],
    token: str = "",
    *,
    environment: Mapping[str, str] | None = None,
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a process outside any ProcessManager, and always kill it on exit."""
    with subprocess.Popen(
        command,
        env={**(os.environ if environment is None else environment), PROCESS_TAGS_VARIABLE: token},
        start_new_session=True,
    ) as running:
        try:
            # Popen waits for exec, but the new environment appears in /proc slightly later.
            peek = os.WEXITED | os.WNOHANG | os.WNOWAIT  # unlike poll(), this leaves a zombie unreaped
            until(lambda: os.waitid(os.P_PID, running.pid, peek) or tokens_of(running.pid), "its environment")
            yield running
        finally:
            running.kill()


def pids_in(file: Path, number: int = 1) -> list[int]:
    """Wait until ``file`` has at least ``number`` complete lines, and return them as PIDs."""

    until(lambda: len(lines(file)) >= number, f"{number} pids in {file}")
    return [int(line) for line in lines(file)]


def pids_with_mark(mark: str) -> list[int]:
    """Return the PIDs of the other live processes whose ``MARK`` environment variable equals ``mark``."""
    wanted = f"{MARK}={mark}".encode()
    found = []
    for pid in proc.all_pids():
        with suppress(OSError):
            content = Path(f"/proc/{pid}/environ").read_bytes()
            if pid != os.getpid() and wanted in content.split(b"\0") and lives(pid):
                found.append(pid)
    return found


class EventRecorder:
    """Records the events of a ProcessManager in order."""

    def __init__(self, manager: ProcessManager) -> None:
        self.events: list[WorkerEvent] = []
        manager.subscribe(self.events.append)

    def end_of(self, worker_id: str) -> Exit:
        """Wait for the worker's next WorkerEnded event, consume it, and return its exit."""

        def look() -> Exit | None:
            for event in self.events:
                if isinstance(event, WorkerEnded) and event.worker_id == worker_id:
                    self.events.remove(event)
                    return event.exit
            return None

        return until(look, f"the end of {worker_id}")

    def starts_of(self, worker_id: str) -> int:
        return sum(isinstance(event, WorkerStarted) and event.worker_id == worker_id for event in self.events)
