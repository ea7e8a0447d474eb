"""The state directory of the lighthouse: it stores the epoch, so that each start has a greater one.

``epoch = max(stored + 1, wall clock in ms)``. The file helps if the clock was set back, the clock if the file
was lost. The epoch is on disk before the ports are bound, so no message carries one that a crash could lose.

The directory is locked while the lighthouse runs. Two lighthouses on one directory would give the same
incarnations to different processes.

A file that cannot be parsed is renamed, never overwritten, and the start counts as a restart. A file of a
newer version is left alone, and the lighthouse does not start.

A restart on a full disk must not be taken for a first start, after which newcomers may train alone: there the
lighthouse goes on with an epoch that is not stored, and the clock keeps the next start from using it again.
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
    """The state directory of a lighthouse on ``port`` if none is set; None if the user has no home."""
    base = environ.get("XDG_STATE_HOME", "")
    if not os.path.isabs(base):  # the XDG specification: a relative one is to be ignored
        base = os.path.expanduser("~/.local/state")
    return Path(base, "procguard", f"lighthouse-{port}") if os.path.isabs(base) else None


class EpochFile:
    """A locked state directory, with the epoch of this start on disk.

    Args:
        directory: made if it does not exist.
        wall_clock_ms: milliseconds since 1970.

    Raises:
        StateError: the directory cannot be used, or not be written to at a first start; says why, and what
            to do.
    """

    epoch: int
    restarted: bool
    """An earlier start stored its epoch here."""
    set_aside: Path | None = None
    """Where a file that could not be parsed was moved to."""
    unsaved: StateError | None = None
    """Why the epoch of a restart is not on disk."""

    def __init__(self, directory: Path, wall_clock_ms: int) -> None:
        self._directory = directory
        self.path = directory / FILE_NAME
        with self._or_state_error():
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
        """Make ``epoch`` the stored one, durably. Raises ``StateError``."""
        content = json.dumps({"version": VERSION, "epoch": epoch}).encode() + b"\n"
        with self._or_state_error():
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
        """The stored epoch; None if there is none, or none that can be parsed."""
        with self._or_state_error():
            try:
                # A FIFO of this name must not make us wait for a writer.
                with opened(self.path, os.O_RDONLY) as file:
                    content = os.read(file, FILE_BYTES_MAX + 1)
            except FileNotFoundError:
                return None
        epoch = self._parsed(content)
        if epoch is None:
            with self._or_state_error():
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
        # The greatest epoch has no next one: only a damaged file, or a lying peer, brings us there.
        return epoch if type(epoch) is int and 0 < epoch < EPOCH_MAX else None

    def _renamed(self, wall_clock_ms: int) -> Path:
        names = (self.path.with_name(f"{FILE_NAME}.broken-{number}") for number in count(wall_clock_ms))
        free = next(name for name in names if not os.path.lexists(name))
        return self.path.rename(free)

    @contextlib.contextmanager
    def _or_state_error(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise StateError(
                f"{self._directory}: cannot save the lighthouse epoch ({error.strerror}); set --state-dir "
                "to a writable directory with free space"
            ) from None


def first_epoch(wall_clock_ms: int, stored: int | None = None) -> int:
    """The epoch of a start, given the stored one."""
    clock = wall_clock_ms if wall_clock_ms < EPOCH_MAX else 0  # a clock beyond the year 2109 says nothing
    return max((stored or 0) + 1, clock)
