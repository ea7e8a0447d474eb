"""Prevents two running jobs from using the same checkpoint directory.

Each replica creates an *owner file* that identifies its job, and holds a POSIX lock on it. The kernel
releases the lock when the process exits, so an unlocked file is stale. POSIX locks also work on NFS, and
forked DataLoader workers do not inherit them.

A bucket has no locks. There, the owner rewrites its file periodically, and one that stops changing is stale.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import socket
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

import msgspec

from procguard.errors import UsageError
from procguard.snapshots.format import Job
from procguard.snapshots.storage.locations import BucketUrl, Location, storage_at
from procguard.system.decoding import resolved
from procguard.system.files import opened

OWNERS = ".procguard-owners"
OWNER_BYTES_MAX = 1 << 20
RENEW_S = 3.0
LAPSED_S = 15.0
"""How often an owner in a bucket rewrites its file, and after how long an unchanged file is stale."""
CLOSE_TIMEOUT_S = 5.0

_log = logging.getLogger(__name__)


class _Owner(msgspec.Struct):
    job: Job
    host: str
    pid: int
    replica: str = ""
    session: str = ""
    """The prefix of the IDs of its snapshots."""
    pid_namespace: str = ""
    """Equal in two processes only if ``pid`` means the same process to both."""
    renewals: int = 0


_held: dict[Path, _Owner] = {}
"""The owner files locked by this process. Never reopen one: closing any descriptor releases its lock."""
os.register_at_fork(after_in_child=_held.clear)


def check_owner(directory: Location, job: Job, replica: str = "") -> Sequence[Location]:
    """Raise ``UsageError`` if another running job uses ``directory``. Return the stale owner files.

    Files that other processes created for ``replica`` count as stale even if they are locked, because the
    lock of a lost node can linger on a network file system.
    """
    if isinstance(directory, BucketUrl):
        return [directory / name for name in _check_bucket(directory, job)]
    return _check_files(directory, job, replica)


def _check_files(directory: Path, job: Job, replica: str) -> list[Path]:
    stale = []
    for path in (directory / OWNERS).glob("*.json"):
        if (owner := _held.get(path) or _running_owner(path)) is None:
            stale.append(path)
        elif not owner.job.is_same(job):
            raise UsageError(
                f"checkpoint_dir {str(directory)!r} is in use by {owner.job.name} (process {owner.pid} on "
                f"{owner.host}); stop that job, or choose another directory. If that host is lost, "
                f"delete {path}"
            )
        elif replica and owner.replica == replica and path not in _held:
            stale.append(path)
    return stale


class Ownership:
    """Holds an owner file until ``close``. Raises ``UsageError`` if another job uses the directory."""

    def __init__(self, directory: Path, job: Job, replica: str = "", session: str = "") -> None:
        self._path = directory / OWNERS / f"{uuid4().hex}.json"
        self._path.parent.mkdir(parents=True, exist_ok=True)
        # Use a temporary name until the file is locked, or other processes would delete it as stale.
        temporary_path = self._path.with_suffix(".new")
        self._file = temporary_path.open("xb", buffering=0)
        owner = _Owner(job, socket.gethostname(), os.getpid(), replica, session)
        _held[self._path] = owner
        try:
            self._file.write(msgspec.json.encode(owner))
            try:
                fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:
                _log.warning("Cannot lock %s, so other jobs are not kept out of it: %s", directory, error)
            temporary_path.rename(self._path)
            for path in _check_files(directory, job, replica):
                with suppress(OSError):
                    path.unlink()
        except BaseException:
            temporary_path.unlink(missing_ok=True)
            self.close()
            raise

    def close(self) -> None:
        if _held.pop(self._path, None):
            with suppress(OSError):
                self._path.unlink()
            self._file.close()


class BucketOwnership:
    """Renews an owner file until ``close``. Raises ``UsageError`` if another job uses the directory."""

    def __init__(self, directory: BucketUrl, job: Job, replica: str = "", session: str = "") -> None:
        self._storage = storage_at(directory, LAPSED_S)
        self._name = f"{OWNERS}/{uuid4().hex}.json"
        self._owner = _Owner(job, socket.gethostname(), os.getpid(), replica, session, _pid_namespace())
        self._closed = threading.Event()
        self._storage.put(self._name, msgspec.json.encode(self._owner))
        self._thread = threading.Thread(target=self._renew, name="procguard-owner", daemon=True)
        self._thread.start()
        try:
            for name in _check_bucket(directory, job):
                self._storage.delete(name)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._closed.set()
        self._thread.join(CLOSE_TIMEOUT_S)

    def _renew(self) -> None:
        while not self._closed.wait(RENEW_S):
            self._owner.renewals += 1
            with suppress(OSError):
                self._storage.put(self._name, msgspec.json.encode(self._owner))
        with suppress(OSError):
            self._storage.delete(self._name)


def claim(directory: Location, job: Job, replica: str = "", session: str = "") -> Ownership | BucketOwnership:
    """Mark the directory as in use until the result is closed."""
    if isinstance(directory, BucketUrl):
        return BucketOwnership(directory, job, replica, session)
    return Ownership(directory, job, replica, session)


def running_sessions(directory: Path) -> set[str]:
    """Return the sessions of the running replicas. That of an earlier release is the empty string."""
    owners = (_held.get(path) or _running_owner(path) for path in (directory / OWNERS).glob("*.json"))
    return {owner.session for owner in owners if owner is not None}


def _check_bucket(directory: BucketUrl, job: Job) -> list[str]:
    """Watch the files of other jobs until one is renewed or all have lapsed."""
    storage = storage_at(directory)
    stale = []
    watched = {}
    entries = storage.entries(OWNERS)
    now = max((entry.modified for entry in entries), default=0.0)  # on the server's clock

    def read(name: str) -> _Owner | None:
        with suppress(FileNotFoundError, ValueError, msgspec.DecodeError, RecursionError):
            return msgspec.json.decode(storage.read(name, OWNER_BYTES_MAX), type=resolved(_Owner))
        return None

    for entry in entries:
        name = f"{OWNERS}/{entry.name}"
        if now - entry.modified > LAPSED_S or (owner := read(name)) is None or _has_exited(owner):
            stale.append(name)
        elif not owner.job.is_same(job):
            watched[name] = owner
    deadline = time.monotonic() + LAPSED_S
    while watched and time.monotonic() < deadline:
        time.sleep(RENEW_S / 6)
        for name, before in list(watched.items()):
            if (owner := read(name)) is None:
                del watched[name]
            elif owner != before:
                raise UsageError(
                    f"checkpoint_dir {str(directory)!r} is in use by {owner.job.name} (process {owner.pid} "
                    f"on {owner.host}); stop that job, or choose another directory"
                )
    for name in watched:  # so that the next check does not wait again
        storage.delete(name)
    return stale


def _pid_namespace() -> str:
    with suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text("ascii") + os.readlink("/proc/self/ns/pid")
    return ""


def _has_exited(owner: _Owner) -> bool:
    is_here = bool(owner.pid_namespace) and owner.pid_namespace == _pid_namespace()
    return is_here and not os.path.exists(f"/proc/{owner.pid}")


def _running_owner(path: Path) -> _Owner | None:
    with (
        suppress(OSError, ValueError, msgspec.DecodeError, RecursionError),
        opened(path, os.O_RDONLY) as file,
    ):
        try:
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError as error:
            if error.errno in (errno.EACCES, errno.EAGAIN):
                return msgspec.json.decode(os.read(file, OWNER_BYTES_MAX), type=resolved(_Owner))
    return None
