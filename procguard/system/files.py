"""File operations: atomic replacement, checks of paths, locks, and opening files and streams for output."""

from __future__ import annotations

import errno
import fcntl
import os
import re
import select
import stat
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

LOCK_POLL_S = 0.01
_PID_BYTES_MAX = 20
_SYMLINKS_MAX = 40
_MISSING_PATH_ERRORS = (errno.ENOENT, errno.ENOTDIR, errno.EBADF, errno.ELOOP)
_DISK_FULL_THRESHOLD_BYTES = 1 << 20
_DESCRIPTOR_PATH = re.compile(r"/(?:dev|proc/(?P<pid>self|\d+))/fd/(?P<fd>\d+)")


class Locked(Exception):
    """Another process holds the lock. ``pid`` is its PID as a string, or ``unknown``."""

    def __init__(self, pid: str) -> None:
        super().__init__(f"locked by process {pid}")
        self.pid = pid


def replace_file(
    path: str | Path, content: bytes, *, mode: int = 0o600, sync: bool = False, sync_folder: bool = False
) -> None:
    """Replace a file atomically, through a temporary file. Not safe for concurrent writers.

    Args:
        mode: The permissions of the new file.
        sync: ``fsync`` the file before renaming it, so that a power failure cannot corrupt it.
        sync_folder: Also ``fsync`` the directory, to make the rename durable.

    Raises:
        OSError: Writing the file failed, and the old content remains. Also raised if the directory cannot be
            synced after the file was replaced.
    """
    temporary = f"{path}.tmp"
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, mode)
    try:
        try:
            write_all(descriptor, content)
            if sync:
                os.fsync(descriptor)
        finally:
            os.close(descriptor)
        os.replace(temporary, path)
    except OSError:
        with suppress(OSError):
            os.unlink(temporary)
        raise
    if sync_folder:
        with opened(os.path.dirname(path) or ".", os.O_RDONLY | os.O_DIRECTORY) as folder:
            os.fsync(folder)


def exists(path: Path) -> bool:
    """Like ``path.exists()``, but raises ``OSError`` if it cannot tell, for example after an I/O error.

    From Python 3.14 on, that method returns False instead, so a resume would skip a saved file.
    """
    return _mode(path) is not None


def is_dir(path: Path) -> bool:
    """Raises ``OSError`` as ``exists`` does."""
    return stat.S_ISDIR(_mode(path) or 0)


def is_file(path: Path) -> bool:
    """Raises ``OSError`` as ``exists`` does."""
    return stat.S_ISREG(_mode(path) or 0)


def _mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except ValueError:  # no file can have this name
        return None
    except OSError as error:
        if error.errno in _MISSING_PATH_ERRORS:
            return None
        raise


def is_stream(path: str | Path) -> bool:
    """Whether the path names a pipe, a device, or an open descriptor such as ``/dev/stdout``."""
    if _descriptor_link(path):
        return True
    try:
        return stat.S_IFMT(os.stat(path).st_mode) in (stat.S_IFIFO, stat.S_IFCHR)
    except OSError:
        return False


def own_descriptor(path: str | Path) -> int | None:
    """Return the descriptor of this process that the path refers to, such as 1 for ``/dev/stdout``."""
    link = _descriptor_link(path)
    return int(link["fd"]) if link and link["pid"] in (None, "self", str(os.getpid())) else None


def _descriptor_link(path: str | Path) -> re.Match[str] | None:
    """Follow symlinks until the path has a form such as ``/proc/PID/fd/N``, and return that match."""
    name = os.fspath(path)
    with suppress(OSError):
        for _ in range(_SYMLINKS_MAX):
            if link := _DESCRIPTOR_PATH.fullmatch(name):
                return link
            name = os.path.normpath(os.path.join(os.path.dirname(name), os.readlink(name)))
    return None


def open_for_appending(path: Path, mode: int = 0o644, *, create: bool = True) -> int:
    """Open a file or stream for output. Raises ``OSError``, with ``ENXIO`` for a FIFO without a reader."""
    if (descriptor := own_descriptor(path)) is not None:
        return os.dup(descriptor)  # sockets and other users' pipes cannot be reopened by path
    flags = os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK | os.O_NOCTTY
    if create:
        path.parent.mkdir(parents=True, exist_ok=True)
        flags |= os.O_CREAT
    descriptor = os.open(path, flags, mode)
    os.set_blocking(descriptor, True)
    return descriptor


def write_some(descriptor: int, content: bytes | memoryview) -> int:
    """``os.write`` that blocks even if another process has made the shared descriptor non-blocking."""
    while True:
        try:
            return os.write(descriptor, content)
        except BlockingIOError:
            poll = select.poll()
            poll.register(descriptor, select.POLLOUT)
            poll.poll()


def write_all(descriptor: int, content: bytes) -> None:
    rest = memoryview(content)
    while rest:
        rest = rest[write_some(descriptor, rest) :]


def is_at_path(descriptor: int, path: Path) -> bool:
    """Whether the path still names the open file. Also True if the check fails with an I/O error."""
    try:
        return os.path.samestat(os.fstat(descriptor), os.stat(path))
    except OSError as error:
        return not isinstance(error, (FileNotFoundError, NotADirectoryError))


def is_disk_full(path: Path) -> bool:
    """Whether the file system has run out of blocks or inodes."""
    try:
        usage = os.statvfs(path)
    except OSError:
        return False
    # Use a threshold rather than zero, because failed writes and deletions keep freeing a few blocks.
    no_blocks = (
        usage.f_bavail * usage.f_frsize < _DISK_FULL_THRESHOLD_BYTES and usage.f_bavail < usage.f_blocks / 10
    )
    return no_blocks or (usage.f_files > 0 and usage.f_favail == 0)


def lock_file(path: Path, mode: int = 0o600) -> int:
    """Create and lock ``path``, and write this process's PID to it. Closing the descriptor unlocks it.

    Raises:
        Locked: Another process holds the lock.
        OSError: The file cannot be opened or locked.
    """
    # O_NONBLOCK avoids hanging on a FIFO, and O_NOFOLLOW avoids truncating a symlink's target.
    lock = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NONBLOCK | os.O_NOFOLLOW, mode)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        holder = os.pread(lock, _PID_BYTES_MAX, 0).decode(errors="replace").strip()
        os.close(lock)
        raise Locked(holder or "unknown") from None
    except OSError:
        os.close(lock)
        raise
    with suppress(OSError):  # on a full disk, the lock is still held without the PID
        os.ftruncate(lock, 0)
        os.pwrite(lock, f"{os.getpid()}\n".encode(), 0)
    return lock


@contextmanager
def locked_folder(folder: Path, timeout_s: float | None = None) -> Iterator[None]:
    """Hold an exclusive lock on a directory. After ``timeout_s``, continue without the lock.

    Raises:
        OSError: The directory cannot be opened or locked.
    """
    with opened(folder, os.O_RDONLY | os.O_DIRECTORY) as descriptor:
        if timeout_s is None:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        else:
            until = time.monotonic() + timeout_s
            while not _try_lock(descriptor) and time.monotonic() < until:
                time.sleep(LOCK_POLL_S)
        yield


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


@contextmanager
def opened(path: str | Path, flags: int) -> Iterator[int]:
    """Open a file descriptor for a ``with`` block, without waiting for the other end of a FIFO."""
    descriptor = os.open(path, flags | os.O_CLOEXEC | os.O_NONBLOCK, 0o644)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
