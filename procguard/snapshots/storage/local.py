"""``Storage`` on a mounted file system."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from uuid import uuid4

from procguard.snapshots.storage.interface import Entry, ReadInto
from procguard.system.files import opened, write_all
from procguard.system.kernel_calls import pread_into


class NotRegularFile(OSError):
    """A pipe or a device is in the place of a file. It could be read indefinitely."""


class LocalStorage:
    """The files under ``path``. ``interface.Storage`` describes the methods."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def check(self) -> None:
        """Do nothing, because a directory that is missing or full may become usable."""

    def names(self, directory: str = "") -> list[str]:
        try:
            return os.listdir(self.path / directory)
        except FileNotFoundError:
            return []

    def entries(self, directory: str, prefix: str = "") -> list[Entry]:
        found = []
        for name in (name for name in self.names(directory) if name.startswith(prefix)):
            with suppress(FileNotFoundError):
                status = (self.path / directory / name).stat()
                found.append(Entry(name, status.st_size, status.st_mtime, str(status.st_mtime_ns)))
        return found

    def read(self, name: str, limit: int) -> bytes:
        with self._regular_file(name) as descriptor, open(descriptor, "rb", closefd=False) as file:
            return file.read(limit)

    def read_range(self, name: str, start: int, limit: int) -> bytes:
        with self._regular_file(name) as descriptor:
            return os.pread(descriptor, limit, start)

    @contextmanager
    def open(self, name: str) -> Iterator[ReadInto]:
        with self._regular_file(name) as descriptor:
            yield partial(pread_into, descriptor)

    def put(self, name: str, content: bytes) -> None:
        temporary = self.path / f"{name}.{uuid4().hex[:8]}.new"
        temporary.parent.mkdir(parents=True, exist_ok=True)
        try:
            temporary.write_bytes(content)
            temporary.replace(self.path / name)
        finally:
            temporary.unlink(missing_ok=True)

    def create(self, name: str, content: bytes) -> bool:
        """Create a file unless it exists. Readers may see it before it is complete."""
        path = self.path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666)
        except FileExistsError:
            return False
        try:
            try:
                write_all(descriptor, content)
            finally:
                os.close(descriptor)  # NFS reports a full disk only here
        except OSError:
            path.unlink()
            raise
        return True

    def create_in(self, reserve: str, name: str, content: bytes) -> bool:
        """Like ``create``, but in the blocks of the existing file ``reserve``, which gets a second name.

        The rest of that file is filled with spaces.

        This lets a caller create a file on a full disk.
        """
        with opened(self.path / reserve, os.O_WRONLY) as descriptor:
            write_all(descriptor, content.ljust(os.fstat(descriptor).st_size))
        try:
            os.link(self.path / reserve, self.path / name)
        except FileExistsError:
            return False
        return True

    def delete(self, name: str) -> None:
        (self.path / name).unlink(missing_ok=True)

    def identity(self, directory: str) -> int:
        return (self.path / directory).stat().st_ino

    @contextmanager
    def _regular_file(self, name: str) -> Iterator[int]:
        with opened(self.path / name, os.O_RDONLY) as descriptor:
            if not stat.S_ISREG(os.fstat(descriptor).st_mode):
                raise NotRegularFile(f"{os.path.basename(name)} is not a regular file")
            yield descriptor
