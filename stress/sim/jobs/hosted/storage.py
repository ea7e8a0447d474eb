"""A shared directory in memory, on which the real ``lighthouse.lease`` runs.

Each system call takes time, so the calls of different nodes interleave, and a new file is briefly empty.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from unittest.mock import patch

from procguard.lighthouse import lease
from procguard.snapshots.storage.local import LocalStorage
from stress.sim.jobs.system import current_task

ERROR_SHARE = 0.7
SLOW_S = 3.0
"""The longest duration of a call while storage is slow."""


class Mount:
    """One node's access to the shared files. The ``*_until`` attributes are the end times of its faults."""

    def __init__(self, files: dict[str, bytes], random: Random) -> None:
        self.files, self._random = files, random
        self.slow_until = self.hung_until = self.broken_until = self.full_until = 0.0
        self.inode = 1
        self.links: dict[str, list[str]] = {}
        """The other names of each reserved file."""
        self._latency_s = random.choice([0.001, 0.01, 0.08])

    def switch_to_copy(self) -> None:
        self.files, self.inode = dict(self.files), self.inode + 1

    def call(self) -> dict[str, bytes]:
        """Block for the duration of a system call, and return the files."""
        task = current_task()
        clock = task.os_process.clock
        task.sleep(self._random.random() * (SLOW_S if clock.now < self.slow_until else self._latency_s))
        while clock.now < self.hung_until:
            task.wait_until(lambda: False, self.hung_until)
        if clock.now < self.broken_until and self._random.random() < ERROR_SHARE:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return self.files


class SharedStorage(LocalStorage):
    """The methods of ``Storage`` that the lease uses, with the system calls of ``LocalStorage``."""

    def __init__(self, mount: Mount) -> None:
        self._mount = mount

    def identity(self, directory: str) -> int:
        return self._mount.inode

    def delete(self, name: str) -> None:
        self._mount.call().pop(os.path.basename(name), None)

    def names(self, directory: str = "") -> list[str]:
        return list(self._mount.call())

    def read(self, name: str, limit: int) -> bytes:
        if (content := self._mount.call().get(os.path.basename(name))) is None:
            raise FileNotFoundError(name)
        return content[:limit]

    def create(self, name: str, content: bytes) -> bool:
        name, files = os.path.basename(name), self._mount.call()
        if name in files:
            return False
        files[name] = b""
        try:
            if current_task().os_process.clock.now < self._mount.full_until:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            if name in self._mount.call():
                files[name] = content
        except OSError:
            self.delete(name)
            raise
        return True

    def create_in(self, reserve: str, name: str, content: bytes) -> bool:
        """Assumes that the launcher made its reserve before the file system filled up."""
        name, files, links = (
            os.path.basename(name),
            self._mount.call(),
            self._mount.links.setdefault(reserve, []),
        )
        files.update({each: content for each in links if each in files})
        if name in self._mount.call():
            return False
        files[name] = content
        links.append(name)
        return True


@contextmanager
def virtual_storage() -> Iterator[None]:
    """Make ``lighthouse.lease`` accept a ``SharedStorage`` in place of a directory."""
    with patch.object(lease, "storage_at", lambda storage, retry_s: storage):
        yield
