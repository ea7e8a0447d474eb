"""Prevents two running jobs from using the same checkpoint directory.

Each replica creates an *owner file* that identifies its job, and holds a POSIX lock on it. The kernel
releases the lock when the process exits, so an unlocked file is stale. POSIX locks also work on NFS, and
forked DataLoader workers do not inherit them.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import socket
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

import msgspec

from procguard.errors import UsageError
from procguard.snapshots.format import Job
from procguard.system.files import opened

OWNERS = ".procguard-owners"
OWNER_BYTES_MAX = 1 << 20

_log = logging.getLogger(__name__)


class _Owner(msgspec.Struct):
    job: Job
    host: str
    pid: int
    replica: str = ""


_held: dict[Path, _Owner] = {}
"""The owner files locked by this process. Never reopen one: closing any descriptor releases its lock."""
os.register_at_fork(after_in_child=_held.clear)


def check_owner(directory: Path, job: Job, replica: str = "") -> list[Path]:
    """Raise ``UsageError`` if another running job uses ``directory``. Return the stale owner files.

    Files that other processes created for ``replica`` count as stale even if they are locked, because the
    lock of a lost node can linger on a network file system.
    """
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

    def __init__(self, directory: Path, job: Job, replica: str = "") -> None:
        self._path = directory / OWNERS / f"{uuid4().hex}.json"
        self._path.parent.mkdir(parents=True, exist_ok=True)
        # Use a temporary name until the file is locked, or other processes would delete it as stale.
        temporary_path = self._path.with_suffix(".new")
        self._file = temporary_path.open("xb", buffering=0)
        owner = _held[self._path] = _Owner(job, socket.gethostname(), os.getpid(), replica)
        try:
            self._file.write(msgspec.json.encode(owner))
            try:
                fcntl.lockf(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:
                _log.warning("Cannot lock %s, so other jobs are not kept out of it: %s", directory, error)
            temporary_path.rename(self._path)
            for path in check_owner(directory, job, replica):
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


def _running_owner(path: Path) -> _Owner | None:
    with (
        suppress(OSError, ValueError, msgspec.DecodeError, RecursionError),
        opened(path, os.O_RDONLY) as file,
    ):
        try:
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError as error:
            if error.errno in (errno.EACCES, errno.EAGAIN):
                return msgspec.json.decode(os.read(file, OWNER_BYTES_MAX), type=_Owner)
    return None
