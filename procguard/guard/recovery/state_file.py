"""Reads and writes the JSON file in which the guard (ProcGuard's process supervisor) keeps its state.

Worker records, task assignments and recovery progress share one file, so that they can be updated atomically
together.

Each write fsyncs a temporary file and renames it into place. A *durable* write also fsyncs the directory,
which is about 20x slower but protects against a power failure. Task assignments are written durably. Recovery
progress needs no durable write, because a power failure also kills the workers.

A corrupt file is renamed, never overwritten, and a file from a newer version is left untouched. Only one
guard may use the state file. The lock is on a separate file, because each write replaces the state file.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import count
from math import isfinite
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter, ValidationError

from procguard.errors import StateError
from procguard.guard.recovery import tasks
from procguard.guard.recovery.plan import Recovery, Step
from procguard.guard.recovery.tasks import Task
from procguard.process.restart_policy import RestartHistory
from procguard.system.after_fork import close_in_children
from procguard.system.files import Locked, lock_file, replace_file

VERSION = 1
FILE_BYTES_MAX = 256 << 20
LEFT_OUT_DEPENDENCY = "a worker in its depends_on failed permanently"
"""The ``left_out`` reason for a worker whose dependency failed. The dependency's ID is appended."""
LEFT_OUT_FINISHED = "it has finished"
"""The ``left_out`` reason for a worker that exited cleanly. It prevents a rerun after a guard crash."""
WRITE_HINT = "state_file must be a file in a writable directory with free space"


@dataclass(frozen=True, slots=True)
class WorkerRecord:
    """What the guard remembers about one worker across its own restarts."""

    wanted: bool | None = None
    """True if the worker should run, False if an operator stopped it, or None if unspecified."""
    left_out: str = ""
    """Why the worker is left out of automatic restarts, or "" if it is not left out."""
    exhausted: bool = False
    """The worker has reached its restart limit."""
    start_due: float | None = None
    """The time of a pending start, in monotonic seconds. A reboot invalidates it."""
    restarts: RestartHistory = field(default_factory=RestartHistory)
    fields: Mapping[str, Any] = field(default_factory=dict)
    """Custom fields from ``update_worker_state``."""


@dataclass(frozen=True, slots=True)
class PermanentFailure:
    """Why the recovery failed permanently."""

    reason: str
    exit_code: int
    at: float
    """Unix seconds."""


@dataclass(frozen=True, slots=True)
class Document:
    """The whole content of the state file. It is immutable, so each change creates a new document."""

    version: int = VERSION
    boot_id: str = ""
    """The kernel's boot ID. Monotonic timestamps in this file are valid only within that boot."""
    workers: Mapping[str, WorkerRecord] = field(default_factory=dict)
    tasks: Mapping[str, Task] = field(default_factory=dict)
    task_queue: tuple[str, ...] = ()
    recovery: Recovery | None = None
    gave_up: PermanentFailure | None = None
    chains_count: int = 0
    """The number of recovery chains begun so far. A *chain* is the sequence of steps in one recovery."""
    reloading: bool = False
    """The guard is reloading its configuration. After a crash, the next guard completes the reload."""
    ending: bool = False
    """The guard has begun to stop its workers for shutdown."""


_DOCUMENT = TypeAdapter(Document)
_JSON_OBJECT = TypeAdapter(dict[str, Any])


def serialize(document: Document) -> bytes:
    return _DOCUMENT.dump_json(document, indent=1) + b"\n"


def check(document: Document) -> None:
    """Raise ``ValueError`` if the document is inconsistent."""
    tasks.check(tasks.TaskTable(document.tasks, document.task_queue))
    for worker_id, record in document.workers.items():
        if not all(map(isfinite, [*record.restarts.due, record.start_due or 0.0])):
            raise ValueError(f"workers.{worker_id}: invalid timestamp")
    recovery = document.recovery
    if recovery is None:
        return
    if not (0 <= recovery.at <= len(recovery.steps) and {Step.STOP, Step.RESTART} <= set(recovery.steps)):
        raise ValueError(f"recovery: invalid step {recovery.at} of {len(recovery.steps)}")


class StateFile:
    """Reads and writes the document at ``path``. Not thread-safe; the caller must hold a lock."""

    def __init__(self, path: str | Path) -> None:
        self.path = Path(os.path.realpath(path))  # a rename would replace a symlink, not its target
        self._lock: int | None = None
        with self._wrap_os_errors("cannot be created"):
            self.path.parent.mkdir(parents=True, exist_ok=True)

    def lock(self) -> None:
        """Lock the file until ``close``. The kernel releases the lock if this process exits.

        Raises:
            StateError: another process holds the lock. The message includes its PID.
        """
        if self._lock is not None:
            return
        try:
            with self._wrap_os_errors("cannot be locked"):
                self._lock = lock_file(self._sibling("lock"))
        except Locked as error:
            raise StateError(
                f"{self.path}: in use by another guard (pid {error.pid}); stop that guard, or use a "
                "different state.state_file"
            ) from None
        # Close the lock file in forked children, so that the lock cannot outlive this process
        close_in_children(self)

    @property
    def lock_exists(self) -> bool:
        return self._sibling("lock").exists()

    def close(self) -> None:
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def read(self, on_corrupt: Callable[[Path, str], None]) -> Document | None:
        """Return the document, or None if the file is missing or invalid.

        Args:
            on_corrupt: called after an invalid file has been renamed, with its new path and the error
                message.

        Raises:
            StateError: the file cannot be read, or was written by a newer version.
        """
        with self._wrap_os_errors("cannot be read"):
            content = self._read_bytes()
        if content is None:
            return None
        try:
            return self._parse(content)
        except ValueError as error:
            with self._wrap_os_errors("is corrupt and cannot be renamed"):
                aside = self._rename_corrupt_file()
            on_corrupt(aside, str(error))
            return None

    def write(self, content: bytes, durable: bool) -> None:
        """Replace the file atomically. Raise ``StateError`` if that fails.

        A failure leaves the old file intact, unless only the final fsync of the directory fails.
        """
        with self._wrap_os_errors("cannot be written"):
            replace_file(self.path, content, sync=True, sync_folder=durable)

    def _read_bytes(self) -> bytes | None:
        try:
            # O_NONBLOCK keeps ``open`` from hanging if the path is a FIFO.
            opened = os.open(self.path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        except FileNotFoundError:
            return None
        if not stat.S_ISREG(os.fstat(opened).st_mode):
            os.close(opened)
            raise StateError(f"{self.path}: is not a file; {WRITE_HINT}")
        with open(opened, "rb") as file:
            return file.read(FILE_BYTES_MAX + 1)

    def _parse(self, content: bytes) -> Document:
        """Parse the file. Raises ``ValueError`` if it is invalid, or ``StateError`` for a newer version."""
        if len(content) > FILE_BYTES_MAX:
            raise ValueError(f"longer than {FILE_BYTES_MAX} bytes")
        try:
            version = _JSON_OBJECT.validate_json(content).get("version")
            if type(version) is int and version > VERSION:
                raise StateError(
                    f"{self.path}: written by a newer ProcGuard (format version {version}, supported: "
                    f"{VERSION}); upgrade ProcGuard, or use a different state.state_file"
                )
            if type(version) is not int or version != VERSION:
                raise ValueError(f"unknown format version {version!r}")
            document = _DOCUMENT.validate_json(content)
        except ValidationError as error:
            first = error.errors(include_url=False)[0]
            place = ".".join(map(str, first["loc"])) or "the file"
            raise ValueError(f"{place}: {first['msg']}") from None
        check(document)
        return document

    def _rename_corrupt_file(self) -> Path:
        candidates = (self._sibling(f"broken-{number}") for number in count(1))
        free = next(path for path in candidates if not os.path.lexists(path))
        return self.path.rename(free)

    def _sibling(self, suffix: str) -> Path:
        return self.path.with_name(f"{self.path.name}.{suffix}")

    @contextlib.contextmanager
    def _wrap_os_errors(self, what: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise StateError(f"{self.path}: {what} ({error.strerror}); {WRITE_HINT}") from None
