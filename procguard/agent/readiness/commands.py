"""``Commands``: runs programs for their answer, one at a time, bounded in time and in what is read."""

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
"""The last ones."""


class Commands:
    """``run`` from one thread, ``stop`` from any."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._is_stopped = threading.Event()

    @property
    def is_stopped(self) -> bool:
        """Nobody wants an answer any more."""
        return self._is_stopped.is_set()

    def run(self, words: Sequence[str], timeout_s: float) -> tuple[int, str]:
        """Returns the exit code, and the end of the output.

        Raises:
            OSError: it cannot be started.
            TimeoutError: it took too long; what it had started was killed with it.
        """
        with TemporaryFile() as output:  # no pipe, whose end its children might hold up
            with fork_lock:
                self._process = process = subprocess.Popen(
                    words,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                )
            if self.is_stopped:  # meanwhile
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
        """Returns earlier when stopped."""
        self._is_stopped.wait(time_s)

    def stop(self) -> None:
        """End what runs, now and later."""
        self._is_stopped.set()
        if self._process is not None:
            _kill(self._process)


def _kill(process: subprocess.Popen[bytes]) -> None:
    """It and its process group, unless it has ended: its pid may be another's by then."""
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
