"""Runs the subprocesses of node checks, with which ``procguard-run`` tests its hardware.

A check can hang in a faulty driver, so every wait has a timeout.
"""

from __future__ import annotations

import os
import signal
import subprocess
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from tempfile import TemporaryFile

from procguard.system.fork_lock import fork_lock

OUTPUT_BYTES_MAX = 2_000
"""How many bytes to keep from the end of a program's output."""
KILL_TIMEOUT_S = 2.0


class CommandRunner:
    """Runs subprocesses with a timeout. Only ``stop`` is thread-safe."""

    def __init__(self, environment: Mapping[str, str] | None = None) -> None:
        self._environment = environment
        self._processes: set[subprocess.Popen[bytes]] = set()
        self._is_stopped = threading.Event()

    @property
    def is_stopped(self) -> bool:
        return self._is_stopped.is_set()

    def run(self, command: Sequence[str], timeout_s: float) -> tuple[int, str]:
        """Run a program, and return its exit code and the tail of its output.

        Raises ``OSError`` if it cannot be started. On timeout, kills it and raises ``TimeoutError``.
        """
        with TemporaryFile() as output:  # not a pipe, which the program's children could hold open
            try:
                with self.started(command, output.fileno()) as process:
                    code = process.wait(timeout_s)
            except subprocess.TimeoutExpired:
                raise TimeoutError(f"timed out after {timeout_s:g} s") from None
            length = output.seek(0, os.SEEK_END)
            output.seek(max(0, length - OUTPUT_BYTES_MAX))
            return code, output.read().decode(errors="replace").strip()

    @contextmanager
    def started(self, command: Sequence[str], output_fd: int) -> Iterator[subprocess.Popen[bytes]]:
        """Start a program, and kill it at the end of the block. Raises ``OSError``."""
        with fork_lock:
            process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output_fd,
                stderr=output_fd,
                env=self._environment,
                start_new_session=True,
            )
        self._processes.add(process)
        try:
            if self.is_stopped:  # stop() may have raced with Popen
                _kill(process)
            yield process
        finally:
            self._processes.discard(process)
            _kill(process)
            try:
                process.wait(KILL_TIMEOUT_S)
            except subprocess.TimeoutExpired:  # a process that is blocked in a driver survives SIGKILL
                threading.Thread(target=process.wait, name="procguard-check", daemon=True).start()

    def sleep(self, time_s: float) -> None:
        """Sleep, returning early if ``stop`` is called."""
        self._is_stopped.wait(time_s)

    def stop(self) -> None:
        """Kill the running programs. Any program that is started later is killed immediately."""
        self._is_stopped.set()
        for process in self._processes.copy():
            _kill(process)


def _kill(process: subprocess.Popen[bytes]) -> None:
    """Kill the process group. Skip a process that has exited, because its PID may have been reused."""
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
