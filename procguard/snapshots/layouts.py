"""Where the files of a checkpoint are staged, and how they are published atomically.

A writer calls ``begin``, and ``new_file`` for each file. The writer that finds all ranks' files there calls
``commit``. Below, step 100 is published, step 200 is being written, and step 50 is being deleted. ``ID`` is a
snapshot's ID. A file system commits by renaming a directory::

    step-000000100.dcp/
    STAGING/200-ID/                      the complete files
    STAGING/200-ID.RANDOM.HOST.tmp       a file that is being written
    STAGING/200-ID.WRITER.progress.tmp   a marker, which changes while its writer is active
    STAGING/50-expired-RANDOM/

A bucket cannot rename, so the files are written to their final place, and one small object commits them.
There, a marker also leads ``remove_staged`` to files that may have to be deleted::

    step-000000100.json                  the commit, which names step-000000100-ID.dcp/
    step-000000200-ID.dcp/               the complete files
    STAGING/200-ID.WRITER                a marker, which changes while its writer is active
    STAGING/50-ID.expired                a marker that ``delete`` has left

``CheckpointDirectory`` uses ``RenameLayout`` for a file system, and ``CommitLayout`` for a bucket.
"""

from __future__ import annotations

import errno
import fcntl
import io
import os
import re
import shutil
import socket
import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, cast
from uuid import uuid4

import msgspec

from procguard.snapshots.format import Damaged
from procguard.snapshots.storage.bucket import BucketStorage
from procguard.snapshots.storage.interface import Entry
from procguard.snapshots.storage.local import LocalStorage
from procguard.system.decoding import resolved
from procguard.system.files import opened

MANIFEST = "manifest.json"
STAGING = ".procguard-staging"
STAGED = re.compile(r"(\d+)-(.*)")
ABANDONED_AFTER_S = 3600.0
SYNC_BYTES_MIN = 8 << 20
SYNC_BYTES = 256 << 20
SYNC_S = 0.5
"""How long one ``fsync`` should take, so that a slow disk makes steady progress instead of looking hung."""
MARKER_S = 0.5
"""How often a writer on a file system rewrites its progress marker."""
_MARKER_SUFFIX = ".progress.tmp"
PROGRESS_S = 1.0
"""How often an upload shows that it is active. GCS allows one write per second to an object."""
_COMMIT_BYTES_MAX = 1 << 16

IsUnwanted = Callable[[int, str, bool], bool]
"""Takes a staged step, a name that starts with its snapshot's ID, and whether it has long been unchanged."""


def step_name(step: int) -> str:
    return f"step-{step:09d}"


class RenameLayout:
    """Stages in ``STAGING``, and publishes by renaming to ``step-N.dcp``.

    An active writer keeps changing the content of a *progress marker*. NFS caches modification times for up
    to a minute, but it fetches a changed file's content when the file is opened.
    """

    published = re.compile(r"step-(\d{9,})\.dcp")

    def __init__(self, storage: LocalStorage) -> None:
        self._storage = storage
        self._path = storage.path
        self._staging = storage.path / STAGING
        self._host = f"{zlib.crc32(os.fsencode(socket.gethostname())):08x}"
        self._writer = uuid4().hex[:8]
        self._progress_at = time.monotonic()

    def entry_of(self, step: int) -> str:
        """Return the name whose existence means that the step is published."""
        return f"{step_name(step)}.dcp"

    def place_of(self, step: int) -> str:
        """Return the directory with the files of a published step."""
        return self.entry_of(step)

    def staged(self, step: int, snapshot: str) -> str:
        return f"{STAGING}/{step}-{snapshot}"

    def begin(self, step: int, snapshot: str) -> None:
        """Prepare for ``new_file``, and free the space of writers that were killed on this host."""
        self._progress_at = time.monotonic()
        for name in self._storage.names(STAGING):
            if name.endswith(f".{self._host}.tmp"):
                with suppress(OSError), opened(self._staging / name, os.O_RDWR) as descriptor:
                    if os.fstat(descriptor).st_size:  # a writer locks its file before the first byte
                        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                        (self._staging / name).unlink()
        (self._path / self.staged(step, snapshot)).mkdir(parents=True, exist_ok=True)

    def show_progress(self, step: int, snapshot: str) -> None:
        """Show other writers that this one is active. Call ``end_progress`` afterward."""
        if time.monotonic() - self._progress_at > MARKER_S:
            with suppress(OSError):
                self._marker(step, snapshot).write_text(uuid4().hex)
            self._progress_at = time.monotonic()

    def end_progress(self, step: int, snapshot: str) -> None:
        with suppress(OSError):
            self._marker(step, snapshot).unlink()

    def _marker(self, step: int, snapshot: str) -> Path:
        return self._staging / f"{step}-{snapshot}.{self._writer}{_MARKER_SUFFIX}"

    def versions(self, is_relevant: Callable[[str], bool], limit: int | None) -> dict[str, str | None]:
        """Map each name in ``STAGING`` to a string that changes when the file does.

        A node that waits for other writers polls this, to see whether they still make progress. Each version
        costs a request, so markers come first, and those beyond ``limit`` are None.
        """
        names = sorted(filter(is_relevant, self._storage.names(STAGING)))
        names.sort(key=lambda name: not name.endswith(_MARKER_SUFFIX))
        versions: dict[str, str | None] = dict.fromkeys(names)
        for name in names[:limit]:
            try:
                versions[name] = self._version_of(name)
            except OSError as error:
                if error.errno not in (errno.ENOENT, errno.ESTALE):
                    raise
                del versions[name]
        return versions

    def _version_of(self, name: str) -> str:
        if name.endswith(_MARKER_SUFFIX):
            return repr(self._storage.read(f"{STAGING}/{name}", _COMMIT_BYTES_MAX))
        return str((self._staging / name).stat().st_mtime_ns)  # release 13b36b59 writes no markers

    def unpublished(self) -> set[tuple[int, str]]:
        """Return the step and snapshot of each checkpoint that was begun and never published."""
        names = (name for name in self._storage.names(STAGING) if not name.endswith(".tmp"))
        matches = filter(None, map(STAGED.fullmatch, names))
        return {(int(match[1]), match[2]) for match in matches if not match[2].startswith("expired-")}

    def new_file(
        self, step: int, snapshot: str, name: str, size: int = 0
    ) -> AbstractContextManager[BinaryIO]:
        """Create a file atomically, because a rank and its launcher may write the same file concurrently."""
        staged = self._path / self.staged(step, snapshot)
        return _atomic_file(staged / name, self._staging / f"{staged.name}.{uuid4().hex}.{self._host}.tmp")

    def add_file(self, place: str, name: str) -> AbstractContextManager[BinaryIO]:
        """Atomically add a file to a published checkpoint."""
        return _atomic_file(self._path / place / name, self._path / place / f".{uuid4().hex}.tmp")

    def commit(self, step: int, snapshot: str) -> None:
        """Publish the staged files. Raises ``OSError`` if the step is taken."""
        staged = self._path / self.staged(step, snapshot)
        _sync(staged)
        staged.rename(self._path / self.entry_of(step))
        _sync(self._path)

    def set_aside(self, step: int, reason: str) -> None:
        """Unpublish a step, but keep its files."""
        place = self._path / self.entry_of(step)
        with suppress(FileNotFoundError):  # another replica has already renamed it
            place.rename(place.with_name(f"{place.name}.{reason}-{uuid4().hex[:8]}"))

    def move_staged(self, name: str, target: str) -> None:
        """Move an entry of ``STAGING`` into the directory ``target``."""
        (self._path / target).mkdir(exist_ok=True)
        (self._staging / name).rename(self._path / target / name)

    def delete(self, step: int) -> None:
        self._remove(self._path / self.entry_of(step), step)

    def remove_staged(self, is_unwanted: IsUnwanted) -> None:
        for match in filter(None, map(STAGED.fullmatch, self._storage.names(STAGING))):
            path = self._staging / match[0]
            step = int(match[1])
            name = match[2]
            with suppress(OSError):
                # Each rank's write in progress has a file here, so ask for an age only if it matters.
                is_unwanted_if_old = is_unwanted(step, name, True)
                is_old = is_unwanted_if_old and time.time() - path.stat().st_mtime > ABANDONED_AFTER_S
                if name.startswith("expired-") or is_unwanted(step, name, is_old):
                    self._remove(path, step)

    def _remove(self, path: Path, step: int) -> None:
        # Rename before deleting, so that a half-deleted checkpoint is never read or published.
        expired = self._staging / f"{step}-expired-{uuid4().hex}"
        with suppress(FileNotFoundError):  # another writer may be deleting the same files
            path.rename(expired)
            if expired.is_dir() and not expired.is_symlink():
                shutil.rmtree(expired, ignore_errors=True)
            else:
                expired.unlink()


class _Commit(msgspec.Struct):
    directory: str


class CommitLayout:
    """Writes to ``step-N-SNAPSHOT.dcp/``, and publishes by creating ``step-N.json``, which names it.

    The directory is unique because two replicas may save one step with different bytes. An unfinished upload
    is invisible, so each writer also rewrites a small object in ``STAGING`` while it makes progress. The
    methods are those of ``RenameLayout``.
    """

    published = re.compile(r"step-(\d{9,})\.json")
    _DIRECTORY = re.compile(r"step-(\d{9,})-([^/]+)\.dcp")

    def __init__(self, storage: BucketStorage) -> None:
        self._storage = storage
        self._writer = uuid4().hex[:8]
        self._progress_at = 0.0

    def entry_of(self, step: int) -> str:
        return f"{step_name(step)}.json"

    def place_of(self, step: int) -> str:
        name = self.entry_of(step)
        with suppress(ValueError, RecursionError, msgspec.DecodeError):
            place = msgspec.json.decode(
                self._storage.read(name, _COMMIT_BYTES_MAX), type=resolved(_Commit)
            ).directory
            if (match := self._DIRECTORY.fullmatch(place)) and int(match[1]) == step:
                return place
        raise Damaged(f"{name} does not name a directory of that step")

    def staged(self, step: int, snapshot: str) -> str:
        return f"{step_name(step)}-{snapshot}.dcp"

    def begin(self, step: int, snapshot: str) -> None:
        self._progress_at = time.monotonic()
        self._storage.put(f"{STAGING}/{step}-{snapshot}.{self._writer}", uuid4().bytes)

    def show_progress(self, step: int, snapshot: str) -> None:
        if time.monotonic() - self._progress_at > PROGRESS_S:
            with suppress(OSError):
                self.begin(step, snapshot)

    def end_progress(self, step: int, snapshot: str) -> None:
        """Keep the object, because it leads ``remove_staged`` to the files."""

    def versions(self, is_relevant: Callable[[str], bool], limit: int | None) -> dict[str, str | None]:
        return {
            entry.name: entry.version for entry in self._storage.entries(STAGING) if is_relevant(entry.name)
        }

    def unpublished(self) -> set[tuple[int, str]]:
        matches = filter(None, map(STAGED.fullmatch, self._storage.names(STAGING)))
        begun = {_step_and_snapshot(match) for match in matches}
        # A directory with a manifest may have been published, and then set aside or deleted.
        return {attempt for attempt in begun if MANIFEST not in self._storage.names(self.staged(*attempt))}

    @contextmanager
    def new_file(self, step: int, snapshot: str, name: str, size: int = 0) -> Iterator[BinaryIO]:
        on_progress = partial(self.show_progress, step, snapshot)
        with self._storage.upload(f"{self.staged(step, snapshot)}/{name}", size, on_progress) as file:
            yield cast(BinaryIO, file)

    @contextmanager
    def add_file(self, place: str, name: str) -> Iterator[BinaryIO]:
        with self._storage.upload(f"{place}/{name}", 0, lambda: None) as file:
            yield cast(BinaryIO, file)

    def commit(self, step: int, snapshot: str) -> None:
        place = self.staged(step, snapshot)
        if not self._storage.create(self.entry_of(step), msgspec.json.encode(_Commit(place))):
            raise FileExistsError(f"another writer has published step {step}")

    def set_aside(self, step: int, reason: str) -> None:
        name = self.entry_of(step)
        with suppress(FileNotFoundError):
            content = self._storage.read(name, _COMMIT_BYTES_MAX)
            self._storage.put(f"{name}.{reason}-{uuid4().hex[:8]}", content)
            self._storage.delete(name)

    def move_staged(self, name: str, target: str) -> None:
        self._storage.put(f"{target}/{name}", b"")  # only its name leads to the files
        self._storage.delete(f"{STAGING}/{name}")

    def delete(self, step: int) -> None:
        """Unpublish a step, and mark its files as expired. The next ``remove_staged`` deletes them."""
        with suppress(FileNotFoundError, Damaged):
            place = self.place_of(step)
            snapshot = place[len(f"{step_name(step)}-") :].removesuffix(".dcp")
            # The marker comes first, so that the files are still found if this process is killed.
            self._storage.put(f"{STAGING}/{step}-{snapshot}.expired", b"")
        self._storage.delete(self.entry_of(step))

    def remove_staged(self, is_unwanted: IsUnwanted) -> None:
        """Delete the files of expired and unwanted snapshots that no commit names, and then their markers."""
        entries = self._storage.entries(STAGING)
        now = max((entry.modified for entry in entries), default=0.0)  # on the server's clock
        by_snapshot: dict[tuple[int, str], list[Entry]] = {}
        for entry in entries:
            if match := STAGED.fullmatch(entry.name):
                by_snapshot.setdefault(_step_and_snapshot(match), []).append(entry)
        names = self._storage.names() if by_snapshot else []
        for (step, snapshot), markers in by_snapshot.items():
            is_step_published = self.entry_of(step) in names
            is_expired = any(marker.name.endswith(".expired") for marker in markers)
            is_old = now - max(marker.modified for marker in markers) > ABANDONED_AFTER_S
            if not (is_expired or is_step_published or is_unwanted(step, snapshot, is_old)):
                continue  # it may still be written and committed
            with suppress(OSError):
                if self._is_committed(step, snapshot, names):
                    is_being_unpublished = is_expired and is_step_published  # by another writer's ``delete``
                    if not is_being_unpublished:
                        self._delete_markers(markers)
                elif is_expired or is_unwanted(step, snapshot, is_old):
                    self._delete_files(self.staged(step, snapshot))
                    self._delete_markers(markers)

    def _is_committed(self, step: int, snapshot: str, names: Iterable[str]) -> bool:
        """Return whether a commit among ``names`` refers to the snapshot, even one that was set aside."""
        place = self.staged(step, snapshot)
        commits = [name for name in names if name.startswith(self.entry_of(step))]
        return any(place.encode() in self._storage.read(commit, _COMMIT_BYTES_MAX) for commit in commits)

    def _delete_files(self, place: str) -> None:
        for name in self._storage.names(place):
            self._storage.delete(f"{place}/{name}")

    def _delete_markers(self, markers: list[Entry]) -> None:
        for marker in markers:
            self._storage.delete(f"{STAGING}/{marker.name}")


def _step_and_snapshot(marker: re.Match[str]) -> tuple[int, str]:
    """Parse a bucket's marker ``STEP-SNAPSHOT.SUFFIX``, which ``STAGED`` has matched."""
    snapshot, _, _ = marker[2].rpartition(".")
    return int(marker[1]), snapshot


class SyncedFile(io.BufferedWriter):
    """A new file that is flushed to disk in portions, each sized to take about ``SYNC_S``."""

    def __init__(self, path: Path) -> None:
        super().__init__(io.FileIO(path, "x"))
        self._dirty = 0
        self._dirty_max = SYNC_BYTES_MIN

    def write(self, data: Any) -> int:
        count = super().write(data)
        self._dirty += count
        if self._dirty >= self._dirty_max:
            began = time.monotonic()
            self.sync()
            if time.monotonic() - began < SYNC_S:
                self._dirty_max = min(2 * self._dirty_max, SYNC_BYTES)
            else:
                self._dirty_max = max(self._dirty_max // 2, SYNC_BYTES_MIN)
        return count

    def sync(self) -> None:
        self.flush()
        os.fsync(self.fileno())
        self._dirty = 0


@contextmanager
def _atomic_file(path: Path, temporary: Path) -> Iterator[BinaryIO]:
    try:
        with SyncedFile(temporary) as file:
            with suppress(OSError):  # without locks, ``begin`` deletes nothing
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            yield file
            file.sync()
            temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)


def _sync(directory: Path) -> None:
    with opened(str(directory), os.O_RDONLY | os.O_DIRECTORY) as descriptor:
        os.fsync(descriptor)
