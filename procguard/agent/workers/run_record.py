"""Persists the state that lets a restarted agent (the per-node launcher) resume a run after a crash.

The state is stored as a ``RunRecord`` in the run's log directory, and is deleted when the run ends. A new
agent finds it if it is started with the same run ID and log directory.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import shutil
import stat
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from procguard.agent.workers.logs import DefaultLogsSpecs, create_run_directory, directory_prefix
from procguard.client.rendezvous.rounds import Node, Round
from procguard.process.records import FOLDER
from procguard.system import proc
from procguard.system.files import Locked, lock_file, replace_file

_log = logging.getLogger(__name__)

RECORD_FILE = "agent.json"
LOCK_FILE = "agent.lock"
RECORD_BYTES_MAX = 1 << 20


@dataclass(frozen=True, slots=True)
class RunRecord:
    """The current rendezvous round of a run, and the local ranks that have ``finished`` successfully."""

    run_id: str
    round: Round
    finished: frozenset[int] = frozenset()


class RunDirectory:
    """A run directory, locked by one agent."""

    def __init__(self, path: Path, lock: int) -> None:
        self.path = path
        self._lock = lock

    @classmethod
    def acquire(cls, path: Path) -> RunDirectory:
        """Lock the directory. Raises ``Locked`` if another agent holds it, and ``OSError`` on failure."""
        return cls(path, lock_file(path / LOCK_FILE))

    def write(self, record: RunRecord) -> None:
        """Replace the record. A write error is logged, not raised."""
        content = {
            "run_id": record.run_id,
            "boot_id": proc.boot_id(),
            # ``_read`` names these six fields of the round.
            "round": [*record.round[:3], [list(node) for node in record.round.nodes], *record.round[4:6]],
            "finished": sorted(record.finished),
        }
        try:
            replace_file(self.path / RECORD_FILE, json.dumps(content).encode())
        except OSError as error:
            _log.error(
                "Could not write %s (%s). A restarted agent will not find the workers",
                self.path / RECORD_FILE,
                error,
            )

    def close(self) -> None:
        """Delete the record and release the lock. Call this when the run has ended."""
        for name in (RECORD_FILE, LOCK_FILE):
            with contextlib.suppress(OSError):
                (self.path / name).unlink()
        with contextlib.suppress(OSError):
            (self.path / FOLDER).rmdir()
        self.release()

    def release(self) -> None:
        """Release the lock and keep the record for the next agent, as a crash would."""
        os.close(self._lock)


@contextlib.contextmanager
def open_run_directory(
    specs: DefaultLogsSpecs, run_id: str, has_failed: Callable[[], bool]
) -> Iterator[tuple[RunDirectory | None, RunRecord | None]]:
    """Lock a run directory, and yield ``(directory, record)``.

    If a crashed agent left a directory for this run, that directory and its record are used. Otherwise, a new
    directory is created and the record is None. The directory is None if log files are disabled.

    Without ``specs.log_dir``, the directory is temporary. It is deleted on exit unless the user may need it:
    the run failed, the workers wrote files to it, or a log message mentioned it.
    """
    directory, record = next(abandoned_runs(specs, run_id), (None, None))
    if directory is None and (path := create_run_directory(specs, run_id)):
        directory = RunDirectory.acquire(path)
    try:
        yield directory, record
    finally:
        if directory:
            directory.close()
        if directory and specs.log_dir is None:
            if specs.redirects:
                _log.warning("Worker output was written to %s", directory.path)
            path_was_logged = _log.isEnabledFor(logging.INFO) or specs.redirects
            if not (any(directory.path.glob("attempt_*/*/*")) or path_was_logged or has_failed()):
                shutil.rmtree(directory.path, ignore_errors=True)


def abandoned_runs(specs: DefaultLogsSpecs, run_id: str) -> Iterator[tuple[RunDirectory, RunRecord]]:
    """Lock and yield this run's directories that no live agent holds, newest first."""
    if specs.log_dir in (None, os.devnull):
        return
    # Another run's directory may have the same prefix, so check the run ID in the record.
    found = Path(str(specs.log_dir)).absolute().glob(f"{directory_prefix(run_id)}_*/{RECORD_FILE}")
    for path in sorted(found, key=_mtime, reverse=True):
        if not _is_private(path.parent) or _read(path, run_id) is None:
            continue
        with contextlib.suppress(Locked, OSError):
            directory = RunDirectory.acquire(path.parent)
            if record := _read(path, run_id):  # reread: the run may have ended before we got the lock
                yield directory, record
            else:
                directory.release()


def _is_private(directory: Path) -> bool:
    """Return whether only this user can write to a directory.

    A user with write access could make the agent kill arbitrary processes and open arbitrary files.
    """
    with contextlib.suppress(OSError):
        found = directory.lstat()
        is_private = stat.S_ISDIR(found.st_mode) and not found.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
        return is_private and found.st_uid == os.geteuid()
    return False


def _read(path: Path, run_id: str) -> RunRecord | None:
    """Read a record. Return None if it is invalid, belongs to another run, or predates the last boot."""
    try:
        with path.open("rb") as file:
            content = json.loads(file.read(RECORD_BYTES_MAX))
        if (content["run_id"], content["boot_id"]) != (run_id, proc.boot_id()):
            return None
        number, restarts, group_rank, nodes, address, port = content["round"]
        round_ = Round(number, restarts, group_rank, tuple(Node(*node) for node in nodes), address, port)
        return RunRecord(run_id, round_, frozenset(map(int, content["finished"])))
    except (OSError, ValueError, LookupError, TypeError):
        return None


def _mtime(path: Path) -> float:
    with contextlib.suppress(OSError):
        return path.stat().st_mtime
    return 0.0
