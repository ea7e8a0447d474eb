"""The lighthouse's state directory, which stores the epoch so that it increases with every start.

The *epoch* is the lighthouse's generation number, and is unrelated to training epochs. It is part of each
*incarnation*, the ID that a replica gets when it joins.

``epoch = max(stored + 1, wall clock in ms)``. The stored value keeps the epoch increasing if the clock is set
back. The clock keeps it increasing if the file is lost. The epoch is on disk before the ports are bound, so
no message carries an epoch that a crash could lose.

The directory is locked while the lighthouse runs, because two lighthouses that shared it would assign the
same incarnation to different processes.

An unparsable file is renamed, never overwritten, and the start counts as a restart. A file from a newer
version is left untouched, and the lighthouse does not start.

If the disk is full on a restart, the lighthouse continues without storing its epoch, and the wall clock keeps
the next start from reusing that epoch. The lighthouse still treats this start as a restart. Otherwise, new
replicas could form a quorum without waiting for the previous members.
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
    """Whether an earlier start stored its epoch here."""
    set_aside: Path | None = None
    """The new path of a file that could not be parsed."""
    unsaved: StateError | None = None
    """The error that prevented storing the epoch on a restart."""

    def __init__(self, directory: Path, wall_clock_ms: int) -> None:
        self._directory = directory
        self.path = directory / FILE_NAME
        with self._as_state_error():
            directory.mkdir(parents=True, exist_ok=True)
            self._lock = self._locked()
        try:
            stored = self._read(wall_clock_ms)
            self.restarted = stored is not None or self.set_aside is not None
            self.epoch = first_epoch(wall_clock_ms, stored)
            try:
                self.persist(self.epoch)
            except StateError as error:
                if not self.restarted:
                    raise
                self.unsaved = error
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

    def _locked(self) -> int:
        try:
            return lock_file(self._directory / LOCK_NAME, 0o644)
        except Locked as error:
            raise StateError(
                f"{self._directory}: in use by another lighthouse (pid {error.pid}); stop it, or use a "
                "different --state-dir"
            ) from None

    def _read(self, wall_clock_ms: int) -> int | None:
        """Return the stored epoch, or None if the file is missing or unparsable."""
        with self._as_state_error():
            try:
                # Opening must not block if the path is a FIFO.
                with opened(self.path, os.O_RDONLY) as file:
                    content = os.read(file, FILE_BYTES_MAX + 1)
            except FileNotFoundError:
                return None
        epoch = self._parsed(content)
        if epoch is None:
            with self._as_state_error():
                self.set_aside = self._renamed(wall_clock_ms)
        return epoch

    def _parsed(self, content: bytes) -> int | None:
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
        # The maximum epoch cannot be incremented. It can only come from a corrupt file, or from a replica
        # that falsely reported having seen a very high epoch.
        return epoch if type(epoch) is int and 0 < epoch < EPOCH_MAX else None

    def _renamed(self, wall_clock_ms: int) -> Path:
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
    """Return the epoch for a new start, given the stored epoch."""
    clock = wall_clock_ms if wall_clock_ms < EPOCH_MAX else 0  # ignore a clock beyond the year 2109
    return max((stored or 0) + 1, clock)
