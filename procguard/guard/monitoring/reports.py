"""Stores reports about worker failures, as one JSON file per failure.

Files are written atomically, but without fsync, because reports are purely diagnostic. Write errors, such as
a full disk, are logged and never block recovery.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
from collections import deque
from collections.abc import Mapping
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

from procguard.system.files import replace_file

_log = logging.getLogger(__name__)

VERSION = 1
REPORTS_COUNT_MAX = 100
STDERR_BYTES_MAX = 64 << 10
DIRECTORY_NAME = "failures"
_SUFFIX = ".json"
_SUMMARY_FIELDS = ("worker_id", "at", "status", "cause", "text", "pid")


def host_load_and_memory() -> dict[str, Any] | None:
    try:
        lines = Path("/proc/meminfo").read_text(encoding="ascii").splitlines()
        kib = {name: int(value.split()[0]) for name, _, value in (line.partition(":") for line in lines)}
        return {
            "load": list(os.getloadavg()),
            "cpus": os.cpu_count(),
            "memory_bytes": kib["MemTotal"] * 1024,
            "memory_available_bytes": kib["MemAvailable"] * 1024,
            "swap_used_bytes": (kib["SwapTotal"] - kib["SwapFree"]) * 1024,
        }
    except (OSError, ValueError, KeyError):
        return None


class FailureReports:
    """Keeps the newest ``count_max`` reports in ``directory``.

    Without a directory, it keeps each worker's latest report in memory.
    """

    def __init__(self, directory: Path | None, count_max: int = REPORTS_COUNT_MAX) -> None:
        self._directory = directory
        self._count_max = count_max
        self._newest: dict[str, dict[str, Any]] = {}
        self._files: deque[Path] | None = None
        """The report files, oldest first. Cached, because a directory scan would delay worker restarts."""
        self._summaries: dict[str, dict[str, Any]] = {}
        """Cached summaries by ID. Reports never change."""

    def add(self, worker_id: str, at: float, report: Mapping[str, Any]) -> Path | None:
        """Store a report, and return its path if it was saved to a file. ``at`` is in Unix seconds."""
        time = datetime.fromtimestamp(at, timezone.utc)
        stored = {"version": VERSION, "worker_id": worker_id, "at": at, "time": time.isoformat(), **report}
        if self._directory is None:
            self._newest[worker_id] = stored
            return None
        path = self._directory / f"{_id_of(stored)}{_SUFFIX}"
        try:
            if self._files is None:
                self._directory.mkdir(parents=True, exist_ok=True)
                self._files = deque(self._paths())
            replace_file(path, json.dumps(stored).encode())  # owner-only, because stderr may hold secrets
            self._files.append(path)
            self._newest.pop(worker_id, None)  # the file replaces the in-memory copy
            while len(self._files) > self._count_max:
                self._files.popleft().unlink(missing_ok=True)
        except OSError as error:
            self._files = None  # the directory may have been deleted
            self._newest[worker_id] = stored
            _log.warning("Could not save the failure report for %s: %s: %s", worker_id, path, error.strerror)
            return None
        return path

    def newest(self, worker_id: str) -> dict[str, Any] | None:
        """Return the worker's latest report, or None. It may be from a previous run of the supervisor."""
        if worker_id in self._newest or self._directory is None:
            return self._newest.get(worker_id)
        for path in reversed(self._paths()):
            if _worker_of(path) == worker_id and (report := _read(path)) is not None:
                return report
        return None

    def latest_summaries(self, count: int) -> list[dict[str, Any]]:
        """Return summaries of the latest ``count`` failures, newest first."""
        kept = {_id_of(report): report for report in list(self._newest.values())}
        files = {path.name.removesuffix(_SUFFIX): path for path in self._paths()}
        found: list[dict[str, Any]] = []
        known, self._summaries = self._summaries, {}
        for failure_id in sorted({*kept, *files}, reverse=True):
            if len(found) >= count:
                break
            summary = known.get(failure_id)
            if summary is None:
                stored = kept.get(failure_id) or _read(files[failure_id])
                if stored is None:
                    continue
                summary = {"id": failure_id, **{name: stored.get(name) for name in _SUMMARY_FIELDS}}
                summary["exit_kind"] = (stored.get("exit") or {}).get("kind")
            self._summaries[failure_id] = summary
            found.append(summary)
        return found

    def find(self, failure_id: str) -> dict[str, Any] | None:
        """Return the full report with this ID, or None. The untrusted ID is never used as a path."""
        for report in list(self._newest.values()):
            if _id_of(report) == failure_id:
                return {"id": failure_id, **report}
        for path in self._paths():
            if path.name.removesuffix(_SUFFIX) == failure_id:
                stored = _read(path)
                return None if stored is None else {"id": failure_id, **stored}
        return None

    def forget(self, worker_id: str) -> None:
        """Drop an unregistered worker's in-memory report. Its files remain."""
        self._newest.pop(worker_id, None)

    def _paths(self) -> list[Path]:
        """Return the report files, oldest first. Their names start with a timestamp."""
        if self._directory is None:
            return []
        try:
            names = os.listdir(self._directory)
        except FileNotFoundError:
            return []
        return [self._directory / name for name in sorted(names) if name.endswith(_SUFFIX)]


def _id_of(report: Mapping[str, Any]) -> str:
    """Return the report's ID, which sorts by time and is also its file name."""
    time = datetime.fromtimestamp(report["at"], timezone.utc)
    return f"{time:%Y%m%dT%H%M%S.%fZ}-{report['worker_id']}"


def _read(path: Path) -> dict[str, Any] | None:
    with contextlib.suppress(OSError, ValueError):
        content = json.loads(path.read_bytes())
        if isinstance(content, dict) and content.keys() >= {"worker_id", "at"}:
            return content
    return None


def _worker_of(path: Path) -> str:
    return path.name.partition("-")[2].removesuffix(_SUFFIX)
