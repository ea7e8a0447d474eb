"""Failure reports: one JSON file for each failure, so that its reason is still known tomorrow.

Written to a temporary file and renamed: whoever reads finds a whole one. Their number is bounded, the
oldest goes first. There is no fsync: a report is evidence, and nothing hangs on it. A disk that is full
costs the report, with a line in the log, and never the recovery.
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
_SHOWN = ("worker_id", "at", "status", "cause", "text", "pid")
"""What a list of failures says of each, besides its id."""


def machine() -> dict[str, Any] | None:
    """Load and memory of this machine, for a report; None where /proc does not show them."""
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
    """The newest ``count_max`` reports in ``directory``; with None they are kept in memory, the last of
    each worker."""

    def __init__(self, directory: Path | None, count_max: int = REPORTS_COUNT_MAX) -> None:
        self._directory = directory
        self._count_max = count_max
        self._newest: dict[str, dict[str, Any]] = {}
        self._files: deque[Path] | None = None
        """Oldest first. Listed once: a worker that waits for its restart should not wait for that each
        time."""
        self._summaries: dict[str, dict[str, Any]] = {}
        """By id, of those that were listed before: a report never changes."""

    def add(self, worker_id: str, at: float, report: Mapping[str, Any]) -> Path | None:
        """Keep a report; ``at`` is in Unix seconds. Returns where it stands, if in a file."""
        time = datetime.fromtimestamp(at, timezone.utc)
        whole = {"version": VERSION, "worker_id": worker_id, "at": at, "time": time.isoformat(), **report}
        if self._directory is None:
            self._newest[worker_id] = whole
            return None
        path = self._directory / f"{_id_of(whole)}{_SUFFIX}"
        try:
            if self._files is None:
                self._directory.mkdir(parents=True, exist_ok=True)
                self._files = deque(self._paths())
            replace_file(path, json.dumps(whole).encode())  # stderr may hold secrets: for this user only
            self._files.append(path)
            self._newest.pop(worker_id, None)  # what is in a file need not be kept in memory
            while len(self._files) > self._count_max:
                self._files.popleft().unlink(missing_ok=True)
        except OSError as error:
            self._files = None  # somebody may have cleaned up
            self._newest[worker_id] = whole
            _log.warning("Could not save the failure report for %s: %s: %s", worker_id, path, error.strerror)
            return None
        return path

    def newest(self, worker_id: str) -> dict[str, Any] | None:
        """The last report on this worker, also one of an earlier guard; None if there is none."""
        if worker_id in self._newest or self._directory is None:
            return self._newest.get(worker_id)
        for path in reversed(self._paths()):
            if _worker_of(path) == worker_id and (report := _read(path)) is not None:
                return report
        return None

    def listed(self, count: int) -> list[dict[str, Any]]:
        """The newest failures, newest first: ``id worker_id at status cause text pid exit_kind`` of
        each."""
        kept = {_id_of(report): report for report in list(self._newest.values())}
        files = {path.name.removesuffix(_SUFFIX): path for path in self._paths()}
        found: list[dict[str, Any]] = []
        known, self._summaries = self._summaries, {}
        for failure_id in sorted({*kept, *files}, reverse=True):
            if len(found) >= count:
                break
            summary = known.get(failure_id)
            if summary is None:
                whole = kept.get(failure_id) or _read(files[failure_id])
                if whole is None:
                    continue
                summary = {"id": failure_id, **{name: whole.get(name) for name in _SHOWN}}
                summary["exit_kind"] = (whole.get("exit") or {}).get("kind")
            self._summaries[failure_id] = summary
            found.append(summary)
        return found

    def find(self, failure_id: str) -> dict[str, Any] | None:
        """The whole report of a failure that ``listed`` names. The id is compared, and never made a path."""
        for report in list(self._newest.values()):
            if _id_of(report) == failure_id:
                return {"id": failure_id, **report}
        for path in self._paths():
            if path.name.removesuffix(_SUFFIX) == failure_id:
                whole = _read(path)
                return None if whole is None else {"id": failure_id, **whole}
        return None

    def forget(self, worker_id: str) -> None:
        """The worker is registered no longer; its files stay."""
        self._newest.pop(worker_id, None)

    def _paths(self) -> list[Path]:
        """Oldest first: their names begin with the time."""
        if self._directory is None:
            return []
        try:
            names = os.listdir(self._directory)
        except FileNotFoundError:
            return []
        return [self._directory / name for name in sorted(names) if name.endswith(_SUFFIX)]


def _id_of(report: Mapping[str, Any]) -> str:
    """Sorts by time; also the name of its file."""
    time = datetime.fromtimestamp(report["at"], timezone.utc)
    return f"{time:%Y%m%dT%H%M%S.%fZ}-{report['worker_id']}"


def _read(path: Path) -> dict[str, Any] | None:
    """None: gone meanwhile, or not written by us."""
    with contextlib.suppress(OSError, ValueError):
        content = json.loads(path.read_bytes())
        if isinstance(content, dict) and content.keys() >= {"worker_id", "at"}:
            return content
    return None


def _worker_of(path: Path) -> str:
    return path.name.partition("-")[2].removesuffix(_SUFFIX)
