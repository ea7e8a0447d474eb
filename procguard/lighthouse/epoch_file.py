"""Persists the *epoch*: the generation number of the lighthouse (the quorum server), not a training epoch.

The lighthouse includes its epoch in the IDs that it assigns to replicas, so an epoch must never be reused.
Each start uses ``max(stored + 1, wall clock in ms)``, which increases even if the clock is set back or the
file is lost. The epoch is written before any port is bound, so that no message carries an epoch that a crash
could lose. The directory is locked against other lighthouses.

A restarted lighthouse must wait for the previous replicas to reconnect, or it could form a second quorum
while they are still training. To be safe, the lighthouse treats any existing epoch file as evidence of an
earlier run, even if the file is corrupt or cannot be updated. A corrupt file is renamed, never overwritten. A
file from a newer ProcGuard version is an error.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator, Mapping
from itertools import count
from pathlib import Path

from procguard.errors import StateError
from procguard.system.files import Locked, lock_file, opened, replace_file
from procguard.wire.messages import EPOCH_MAX

VERSION = 1
FILE_NAME = "epoch.json"
LOCK_NAME = "lock"
FILE_BYTES_MAX = 4096


def default_directory(port: int, environ: Mapping[str, str]) -> Path | None:
    """Return the default state directory for ``port``, or None if the user has no home directory."""
    base = environ.get("XDG_STATE_HOME", "")
    if not os.path.isabs(base):  # the XDG specification requires ignoring relative paths
        base = os.path.expanduser("~/.local/state")
    return Path(base, "procguard", f"lighthouse-{port}") if os.path.isabs(base) else None


class EpochFile:
    """A locked state directory that stores the current epoch.

    Args:
        directory: created if it does not exist.
        wall_clock_ms: Unix time in milliseconds.

    Raises:
        StateError: the directory is unusable, or is not writable on a first start.
    """

    epoch: int
    restarted: bool
    """Whether an epoch file already existed."""
    corrupt_file_path: Path | None = None
    """Where the epoch file was moved if it could not be parsed."""
    save_error: StateError | None = None
    """Set if the new epoch could not be written, which is tolerated on a restart.

    The wall clock still keeps the next start from reusing the epoch.
    """

    def __init__(self, directory: Path, wall_clock_ms: int) -> None:
        self._directory = directory
        self.path = directory / FILE_NAME
        with self._as_state_error():
            directory.mkdir(parents=True, exist_ok=True)
            self._lock = self._acquire_lock()
        try:
            stored = self._read(wall_clock_ms)
            self.restarted = stored is not None or self.corrupt_file_path is not None
            self.epoch = first_epoch(wall_clock_ms, stored)
            try:
                self.persist(self.epoch)
            except StateError as error:
                if not self.restarted:
                    raise
                self.save_error = error
        except BaseException:
            self.close()
            raise

    def persist(self, epoch: int) -> None:
        """Store ``epoch`` durably. Raises ``StateError``."""
        content = json.dumps({"version": VERSION, "epoch": epoch}).encode() + b"\n"
        with self._as_state_error():
            replace_file(self.path, content, mode=0o644, sync=True, sync_folder=True)

    def close(self) -> None:
        """Unlock the directory."""
        os.close(self._lock)

    def _acquire_lock(self) -> int:
        try:
            return lock_file(self._directory / LOCK_NAME, 0o644)
        except Locked as error:
            raise StateError(
                f"{self._directory}: in use by another lighthouse (pid {error.pid}); stop it, or use a "
                "different --state-dir"
            ) from None

    def _read(self, wall_clock_ms: int) -> int | None:
        with self._as_state_error():
            try:
                with opened(self.path, os.O_RDONLY) as file:
                    content = os.read(file, FILE_BYTES_MAX + 1)
            except FileNotFoundError:
                return None
        epoch = self._parse(content)
        if epoch is None:
            with self._as_state_error():
                self.corrupt_file_path = self._rename_corrupt_file(wall_clock_ms)
        return epoch

    def _parse(self, content: bytes) -> int | None:
        try:
            stored = json.loads(content) if len(content) <= FILE_BYTES_MAX else None
        except (ValueError, RecursionError):
            return None
        if not isinstance(stored, dict) or type(version := stored.get("version")) is not int:
            return None
        if version > VERSION:
            raise StateError(
                f"{self.path}: written by a newer ProcGuard (file version {version}, supported version "
                f"{VERSION}); upgrade ProcGuard, or use a different --state-dir"
            )
        epoch = stored.get("epoch") if version == VERSION else None
        # Treat ``EPOCH_MAX`` as corrupt, because it cannot be incremented.
        return epoch if type(epoch) is int and 0 < epoch < EPOCH_MAX else None

    def _rename_corrupt_file(self, wall_clock_ms: int) -> Path:
        names = (self.path.with_name(f"{FILE_NAME}.broken-{number}") for number in count(wall_clock_ms))
        free = next(name for name in names if not os.path.lexists(name))
        return self.path.rename(free)

    @contextlib.contextmanager
    def _as_state_error(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise StateError(
                f"{self._directory}: cannot save the lighthouse epoch ({error.strerror}); set --state-dir "
                "to a writable directory with free space"
            ) from None


def first_epoch(wall_clock_ms: int, stored: int | None = None) -> int:
    clock = wall_clock_ms if wall_clock_ms < EPOCH_MAX else 0  # ignore a clock beyond the year 2109
    return max((stored or 0) + 1, clock)
