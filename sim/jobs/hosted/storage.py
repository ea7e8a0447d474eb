"""A shared directory in memory, on which the real ``admin.lease`` runs.

Each system call takes time, so the calls of different nodes interleave, and a new file is briefly empty.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from io import BytesIO
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

from procguard.admin import lease
from sim.jobs.system import current_task

ERROR_SHARE = 0.7
SLOW_S = 3.0
"""The longest duration of a call while storage is slow."""


class Mount:
    """One node's access to the shared files. The ``*_until`` attributes are the end times of its faults."""

    def __init__(self, files: dict[str, bytes], random: Random) -> None:
        self.files, self._random = files, random
        self.slow_until = self.hung_until = self.broken_until = 0.0
        self._latency_s = random.choice([0.001, 0.01, 0.08])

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


class SharedPath:
    """The methods of ``pathlib.Path`` that the lease uses. It also stands for an open file."""

    def __init__(self, mount: Mount, name: str = "") -> None:
        self._mount, self._name = mount, name

    def __truediv__(self, name: str) -> SharedPath:
        return SharedPath(self._mount, name)

    def mkdir(self, parents: bool, exist_ok: bool) -> None:
        """Do nothing, because there is only one directory."""

    def stat(self) -> SimpleNamespace:
        return SimpleNamespace(st_ino=1)

    def unlink(self) -> None:
        if self._mount.call().pop(self._name, None) is None:
            raise FileNotFoundError(self._name)

    def names(self) -> list[str]:
        return list(self._mount.call())

    def open(self, mode: str, opener: object) -> BytesIO:
        if (content := self._mount.call().get(self._name)) is None:
            raise FileNotFoundError(self._name)
        return BytesIO(content)

    def create(self, flags: int, mode: int) -> SharedPath:
        files = self._mount.call()
        if flags & os.O_EXCL and self._name in files:
            raise FileExistsError(self._name)
        files[self._name] = b""
        return self

    def write(self, content: bytes) -> None:
        if self._name in (files := self._mount.call()):
            files[self._name] = content


@contextmanager
def virtual_storage() -> Iterator[None]:
    """Make ``admin.lease`` work on ``SharedPath`` objects."""
    flags = {name: getattr(os, name) for name in ("O_WRONLY", "O_CREAT", "O_EXCL")}
    system = SimpleNamespace(
        listdir=SharedPath.names, open=SharedPath.create, close=lambda file: None, **flags
    )
    with patch.multiple(lease, create=True, os=system, open=SharedPath.open, write_all=SharedPath.write):
        yield
