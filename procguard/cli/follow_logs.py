"""Tails and follows a worker's log files across rotations.

The CLI reads the files directly, which puts no load on the guard. A log can be rotated in three ways: its
front is copied to ``x.log.1`` and removed, the whole file is copied and truncated, or it is renamed and
replaced. A rename changes the inode. In the other cases, the new backups followed by the file equal the old
content, so the last bytes read are looked up at the same offset in that concatenation. If they are not there,
because more was rotated out between polls than is kept, reading restarts at the top of the file.

This module reads only regular files, and never writes or blocks.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path

BLOCK_BYTES = 64 << 10
TAIL_BYTES_MAX = 16 << 20
READ_BYTES_MAX = 4 << 20
"""The limit per poll. The next poll reads the rest."""
LOST_LOOKS_MAX = 10
"""How many polls to wait for a lost position to reappear, because a backup is renamed after the cut."""
CUTS_DURING_TAIL_MAX = 3
COPIES_COUNT_MAX = 100
"""The maximum number of new backups to follow between two polls."""
REMEMBERED_BYTES = 256
"""How many of the last bytes read are kept to recognize the position after a rotation."""


def rotated(path: Path, number: int = 1) -> Path:
    """Return the path of a backup. Number 1 is the newest."""
    return path.with_name(f"{path.name}.{number}")


def _count_lines(content: bytes) -> int:
    """Count lines, including an unterminated last line."""
    return content.count(b"\n") + (bool(content) and not content.endswith(b"\n"))


def _tail_of(fd: int, end: int, count: int) -> bytes:
    if count <= 0:
        return b""
    held = b""
    at = end
    while at > 0 and len(held) < TAIL_BYTES_MAX and _count_lines(held) <= count:
        size = min(BLOCK_BYTES, at)
        at -= size
        held = os.pread(fd, size, at) + held
    lines = held.splitlines(keepends=True) if b"\r" not in held else _split(held)
    return b"".join(lines[-count:])


def _split(content: bytes) -> list[bytes]:
    """Split only at newlines, so that a progress bar's carriage returns stay within one line."""
    parts = content.split(b"\n")
    lines = [part + b"\n" for part in parts[:-1]]
    return [*lines, parts[-1]] if parts[-1] else lines


@contextlib.contextmanager
def _opened(path: Path) -> Iterator[int | None]:
    """Yield a descriptor, or None if the path is not a readable regular file."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    except OSError:
        yield None
        return
    try:
        yield fd if stat.S_ISREG(os.fstat(fd).st_mode) else None
    finally:
        os.close(fd)


def _identity(path: Path) -> object:
    """Return a value that changes whenever the file is replaced or modified."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns


def _read_across(parts: Sequence[int], size: int, at: int) -> bytes:
    """Read from the concatenation of several files."""
    found = b""
    for fd in parts:
        if len(found) < size:
            found += os.pread(fd, size - len(found), at)
        at = max(0, at - os.fstat(fd).st_size)
    return found


class Following:
    """Polls a log file for new output.

    Args:
        path: The file, which need not exist yet. Existing content is new unless ``tail`` is called first.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._fd: int | None = None
        self._at = 0
        """The read position in the current file."""
        self._last = b""
        """The bytes just before the read position."""
        self._copy: object = None
        """The identity of the newest backup that the read position accounts for."""
        self._lost_looks = 0
        self._open()

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
        self._fd = None

    def tail(self, count: int) -> bytes:
        """Return the last ``count`` lines, limited by ``TAIL_BYTES_MAX``, and continue reading after them.

        If the file has fewer lines because it was just rotated, the rest come from the newest backup.
        """
        lines = b""
        for _ in range(CUTS_DURING_TAIL_MAX):
            if self._fd is None:
                break
            end = os.fstat(self._fd).st_size
            lines = _tail_of(self._fd, end, count)
            missing = count - _count_lines(lines)
            if missing > 0 and len(lines) == end:
                with _opened(rotated(self.path)) as copy:
                    if copy is not None:
                        lines = _tail_of(copy, os.fstat(copy).st_size, missing) + lines
            self._stand_at(end)
            if self._copy == _identity(rotated(self.path)):
                break
            self._copy = _identity(rotated(self.path))
        return lines

    def read(self) -> bytes:
        """Return the new output in order and without duplicates, or no bytes if there is none."""
        if self._fd is None and not self._open():
            return b""
        if self._renamed():
            new = self._forward()
            if new:
                return new
            self.close()
            return self._forward() if self._open() else b""
        if _identity(rotated(self.path)) != self._copy or not self._still_there():
            return self._after_a_cut()
        self._lost_looks = 0
        return self._forward()

    def _open(self) -> bool:
        with _opened(self.path) as fd:
            self._fd = None if fd is None else os.dup(fd)
        self._at, self._last, self._copy = 0, b"", _identity(rotated(self.path))
        return self._fd is not None

    def _stand_at(self, at: int) -> None:
        assert self._fd is not None
        known = min(at, REMEMBERED_BYTES)
        self._at, self._last = at, os.pread(self._fd, known, at - known)

    def _forward(self) -> bytes:
        assert self._fd is not None
        new = os.pread(self._fd, READ_BYTES_MAX, self._at)
        self._at += len(new)
        self._last = (self._last + new)[-REMEMBERED_BYTES:]
        return new

    def _still_there(self) -> bool:
        """Whether the last bytes read are still at the same offset."""
        assert self._fd is not None
        return os.pread(self._fd, len(self._last), self._at - len(self._last)) == self._last

    def _after_a_cut(self) -> bytes:
        """Resume after a rotation, treating the new backups and the file as one stream."""
        assert self._fd is not None
        latest = _identity(rotated(self.path))
        with contextlib.ExitStack() as stack:
            opened = [stack.enter_context(_opened(path)) for path in self._copies_since()]
            copies = [fd for fd in opened if fd is not None]
            before = self._at - len(self._last)
            if copies and _read_across([*copies, self._fd], len(self._last), before) == self._last:
                rest = _read_across(copies, TAIL_BYTES_MAX, self._at)
                self._at = max(0, self._at - sum(os.fstat(fd).st_size for fd in copies))
                self._last = self._last[-self._at :] if self._at else b""
                self._copy, self._lost_looks = latest, 0
                return rest + self._forward()
        if self._still_there():  # the backup changed, but the file was not cut
            self._copy = latest
            return self._forward()
        self._lost_looks += 1
        if self._lost_looks < LOST_LOOKS_MAX:
            return b""
        self._at, self._last, self._copy, self._lost_looks = 0, b"", latest, 0
        return self._forward()

    def _copies_since(self) -> list[Path]:
        """Return the backups that are newer than the known one, oldest first."""
        found: list[Path] = []
        for number in range(1, COPIES_COUNT_MAX + 1):
            path = rotated(self.path, number)
            identity = _identity(path)
            if identity is None or identity == self._copy:
                break
            found.insert(0, path)
        return found

    def _renamed(self) -> bool:
        assert self._fd is not None
        try:
            now = os.stat(self.path)
        except OSError:
            return False
        here = os.fstat(self._fd)
        return (now.st_dev, now.st_ino) != (here.st_dev, here.st_ino)


class WholeLines:
    """Buffers bytes into complete lines, so that two streams can share a terminal."""

    def __init__(self) -> None:
        self._begun = b""

    def add(self, content: bytes) -> list[bytes]:
        """Add bytes and return the completed lines, without newlines."""
        *whole, self._begun = (self._begun + content).split(b"\n")
        if len(self._begun) > READ_BYTES_MAX:  # emit a very long line in pieces
            whole.append(self._begun)
            self._begun = b""
        return whole

    def rest(self) -> bytes:
        """Return and clear the unterminated last line."""
        begun, self._begun = self._begun, b""
        return begun
