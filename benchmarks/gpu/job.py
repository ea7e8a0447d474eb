"""Runs one command until a deadline, and follows its timeline and its console."""

from __future__ import annotations

import re
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

import psutil

from benchmarks.gpu import timeline, watch
from benchmarks.gpu.launchers import LOG_DIRECTORY, Command, JobFailed
from benchmarks.gpu.plan import LAUNCHED, RELEASE
from benchmarks.gpu.timeline import Event

POLL_S, EXIT_LIMIT_S = 0.1, 20.0
QUOTED_LINES = 8
_FAILURE_LINE = re.compile(r"failed \(exitcode: -?\d+\)")
"""What torchrun and DLRover log when they notice that a worker has failed."""


class Job:
    """Close it, as with ``contextlib.closing``.

    Args:
        deadline: the monotonic time at which each wait raises ``JobFailed``.
        log: receives each line of the console and each event.
    """

    def __init__(
        self, directory: Path, command: Command, deadline: float, log: Callable[[str], None]
    ) -> None:
        self._directory = directory
        self._command = command
        self._deadline = deadline
        self._log = log
        self._last_lines: deque[str] = deque(maxlen=QUOTED_LINES)
        self._logged: set[Event] = set()
        self._processes: set[psutil.Process] = set()
        self.launch()

    def launch(self) -> None:
        """Start the command. Call this again only after it has exited."""
        timeline.append(self._directory, "job", Event(time.time(), LAUNCHED))
        self.launcher = subprocess.Popen(
            self._command.arguments,
            env=self._command.environment,
            cwd=self._directory,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
        )
        self._reader = threading.Thread(target=self._read_console, args=(self.launcher,), daemon=True)
        self._reader.start()

    def _read_console(self, launcher: subprocess.Popen[str]) -> None:
        assert launcher.stdout is not None
        with launcher.stdout as console:
            for line in map(str.rstrip, console):
                if _FAILURE_LINE.search(line):
                    timeline.append(self._directory, "job", Event(time.time(), timeline.DETECTED))
                self._last_lines.append(line)
                self._log(line)

    def events(self) -> list[Event]:
        events = sorted([*timeline.read(self._directory), *watch.detections(self._directory / LOG_DIRECTORY)])
        for event in events:
            if event not in self._logged:
                self._logged.add(event)
                self._log(repr(event))
        return events

    def launcher_events(self) -> list[str]:
        """Return the names in ProcGuard's event log."""
        return [entry["name"] for entry in watch.launcher_log(self._directory / LOG_DIRECTORY)]

    def processes(self) -> list[psutil.Process]:
        """Return the job's running processes, including those seen earlier whose parent has since exited."""
        if self.launcher.poll() is None:
            with suppress(psutil.NoSuchProcess):
                launcher = psutil.Process(self.launcher.pid)
                self._processes |= {launcher, *launcher.children(recursive=True)}
        return [process for process in self._processes if process.is_running()]

    def release(self) -> None:
        """End the script's hold."""
        (self._directory / RELEASE).touch()

    def wait(self, condition: Callable[[list[Event]], bool], what: str) -> None:
        while True:
            exit_code = self.launcher.poll()
            if condition(self.events()):
                return
            if exit_code is not None:
                self._reader.join(1.0)
                raise JobFailed("\n".join([f"exit code {exit_code} before {what}:", *self._last_lines]))
            if time.monotonic() > self._deadline:
                raise JobFailed(f"the time limit expired before {what}")
            time.sleep(POLL_S)

    def await_event(self, kind: str, step: int = 0) -> None:
        def has_happened(events: Iterable[Event]) -> bool:
            return any(event.kind == kind and event.step >= step for event in events)

        self.wait(has_happened, f"step {step}" if step else f"the event {kind!r}")

    def await_exit(self) -> int:
        self.processes()
        self.wait(lambda _: self.launcher.poll() is not None, "the job's exit")
        return self.launcher.returncode

    def await_success(self) -> None:
        self.await_exit()
        self.wait(lambda _: self.launcher.returncode == 0, "its success")

    def close(self) -> None:
        """Kill all processes, and wait until they have released their memory for the next job."""
        processes = self.processes()
        # The launcher comes first, so that it restarts no worker.
        for process in sorted(processes, key=lambda process: process.pid != self.launcher.pid):
            with suppress(psutil.NoSuchProcess):
                process.kill()
        deadline = time.monotonic() + EXIT_LIMIT_S
        while not all(watch.has_exited(process.pid) for process in processes) and time.monotonic() < deadline:
            time.sleep(POLL_S)
        self.launcher.poll()
        self._reader.join(1.0)
        self.events()
        for entry in watch.launcher_log(self._directory / LOG_DIRECTORY):
            self._log(str(entry))
