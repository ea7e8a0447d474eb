"""Logs a run's events to ``events.jsonl`` and optionally the console, using torchelastic's event names."""

from __future__ import annotations

import json
import os
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from procguard.agent.spec import Worker
from procguard.containment.parts import REPORT

FILE_NAME = "events.jsonl"
STATUS_PREFIX = "torchelastic.worker.status."


class EventLines:
    """The event log of one run. Write errors are ignored.

    Args:
        console_fd: where to print the events too, if anywhere.
        common: the fields to include in every event.
    """

    def __init__(self, directory: Path | None, console_fd: int | None, common: Mapping[str, Any]) -> None:
        self._common = {**common, "hostname": socket.gethostname()}
        self._began_at = time.monotonic()
        self._fds = [] if console_fd is None else [console_fd]
        self._file_fd: int | None = None
        if directory is not None:
            with suppress(OSError):
                flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC
                self._file_fd = os.open(directory / FILE_NAME, flags, 0o644)
                self._fds.append(self._file_fd)

    @REPORT.function(even_if_off=True)
    def begin_round(self, **fields: Any) -> None:
        """Add ``fields`` to all later events. Called whenever the workers are started or restarted."""
        self._common = {**self._common, **fields}

    @REPORT.function(even_if_off=True)
    def status(self, state: str, worker: Worker | None = None, **fields: Any) -> None:
        """Record a state change of one worker or of the whole group."""
        if worker is not None:
            ranks = {"global_rank": worker.global_rank, "local_rank": worker.local_rank}
            fields = {**ranks, "worker_id": worker.id, **fields}
        self.write(STATUS_PREFIX + state, "AGENT" if worker is None else "WORKER", state=state, **fields)

    @contextmanager
    def duration(self, state: str) -> Iterator[None]:
        """Record a status event with the duration of the ``with`` block."""
        began_at = time.monotonic()
        try:
            yield
        finally:
            self.status(state, duration_ms=round((time.monotonic() - began_at) * 1000, 3))

    @REPORT.function(even_if_off=True)
    def write(self, name: str, source: str = "AGENT", **fields: Any) -> None:
        metadata = {**self._common, "total_run_time": round(time.monotonic() - self._began_at, 3), **fields}
        line = {"name": name, "source": source, "timestamp": int(time.time() * 1000), "metadata": metadata}
        for fd in self._fds:
            with suppress(OSError):
                os.write(fd, json.dumps(line).encode() + b"\n")

    @REPORT.function(even_if_off=True)
    def close(self) -> None:
        if self._file_fd is not None:
            os.close(self._file_fd)
