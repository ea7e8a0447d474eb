"""``Commands``: runs one program at a time, with limits on its duration and captured output."""

from __future__ import annotations

import os
import signal
import subprocess
import threading
from collections.abc import Sequence
from contextlib import suppress
from tempfile import TemporaryFile

from procguard.system.fork_lock import fork_lock

OUTPUT_BYTES_MAX = 2_000
"""Only the end of the output is kept."""


class Commands:
    """Call ``run`` from one thread only. ``stop`` may be called from any thread."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._is_stopped = threading.Event()

    @property
    def is_stopped(self) -> bool:
        """Whether ``stop`` has been called."""
        return self._is_stopped.is_set()

    def run(self, words: Sequence[str], timeout_s: float) -> tuple[int, str]:
        """Run a program, and return its exit code and the end of its output.

        Raises:
            OSError: it cannot be started.
            TimeoutError: it timed out, and its process group was killed.
        """
        with TemporaryFile() as output:  # not a pipe, which its children could keep open
            with fork_lock:
                self._process = process = subprocess.Popen(
                    words,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                )
            if self.is_stopped:  # stop() may have missed the new process
                _kill(process)
            try:
                code = process.wait(timeout_s)
            except subprocess.TimeoutExpired:
                _kill(process)
                process.wait()
                raise TimeoutError(f"timed out after {timeout_s:g} s") from None
            length = output.seek(0, os.SEEK_END)
            output.seek(max(0, length - OUTPUT_BYTES_MAX))
            return code, output.read().decode(errors="replace").strip()

    def sleep(self, time_s: float) -> None:
        """Sleep, returning early if ``stop`` is called."""
        self._is_stopped.wait(time_s)

    def stop(self) -> None:
        """Kill the running program and any that is started later."""
        self._is_stopped.set()
        if self._process is not None:
            _kill(self._process)


def _kill(process: subprocess.Popen[bytes]) -> None:
    """Kill the process group, unless the process has exited and its PID may have been reused."""
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
