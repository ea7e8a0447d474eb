"""``procguard logs``: prints and follows a worker's log files, like ``tail -F``.

The CLI reads the files directly and only asks the guard (the process supervisor) for their paths, which keeps
the load off the guard. The CLI reads only regular files, so a read never blocks.

Two kinds of log rotation are supported:

- Rename: the log is replaced by a new file, which is detected by its inode.
- Copy and truncate: all or part of the log moves to a backup such as ``x.log.1``. ``RotatingFile`` treats the
  new backups and the log as one stream, and resumes at its previous offset. If those backups have already
  been deleted, it restarts from the beginning of the log.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import stat
import sys
from collections.abc import Callable, Iterator, Sequence
from math import inf
from pathlib import Path

import click

from procguard.errors import GuardError, GuardUnreachable
from procguard.guard.control.client import ControlClient
from procguard.process.log_position import backup
from procguard.process.output.follower import LogFollower, sequential
from procguard.system.files import is_at_path

POLL_S = 0.2
POLLS_PER_LOG_PATH_REFRESH = 10
BLOCK_BYTES = 64 << 10
TAIL_BYTES_MAX = 16 << 20
READ_BYTES_MAX = 4 << 20
BACKUP_WAIT_POLLS_MAX = 10
"""How many polls to wait for a backup to appear after the log was truncated."""
TAIL_ATTEMPTS_MAX = 3
BACKUPS_MAX = 100
REMEMBERED_BYTES = 256
"""The number of most recently read bytes that are kept to verify the read offset after a rotation."""


def _last_lines(fd: int, end: int, count: int) -> list[bytes]:
    """Return up to ``count`` lines before ``end``. A carriage return does not end a line."""
    size = BLOCK_BYTES
    while True:
        lines = io.BytesIO(os.pread(fd, min(size, end), max(0, end - size))).readlines()
        if len(lines) > count or size >= min(end, TAIL_BYTES_MAX):
            return lines[max(0, len(lines) - count) :]
        size *= 4


@contextlib.contextmanager
def _open_regular_file(path: Path) -> Iterator[int | None]:
    """Yield a file descriptor, or None if the path is not a readable regular file."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    except OSError:
        yield None
        return
    try:
        yield fd if stat.S_ISREG(os.fstat(fd).st_mode) else None
    finally:
        os.close(fd)


def _fingerprint(path: Path) -> object:
    """Return a value that changes whenever the file is replaced or modified."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns


def _pread_concatenated(fds: Sequence[int], size: int, offset: int) -> bytes:
    """Read from several files as if they were one, in the given order."""
    found = b""
    for fd in fds:
        if len(found) < size:
            found += os.pread(fd, size - len(found), offset)
        offset = max(0, offset - os.fstat(fd).st_size)
    return found


class RotatingFile:
    """Polls a log file for new output.

    Args:
        path: The file, which need not exist yet. ``read`` starts at the top of the file unless ``tail`` is
            called first.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._fd: int | None = None
        self._position = 0
        self._last_bytes = b""
        self._backup_fingerprint: object = None
        """The ``_fingerprint`` of ``x.log.1`` when it was last checked. A change indicates a rotation."""
        self._backup_wait_polls = 0
        self._open()

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
        self._fd = None

    def tail(self, count: int) -> bytes:
        """Return the last ``count`` lines, and move the read position to the end of the file.

        If the file has fewer lines, the rest come from the newest backup. At most ``TAIL_BYTES_MAX`` bytes
        are read from each file.
        """
        lines: list[bytes] = []
        for _ in range(TAIL_ATTEMPTS_MAX):
            if self._fd is None:
                break
            self._position = end = os.fstat(self._fd).st_size
            self._last_bytes = os.pread(self._fd, min(end, REMEMBERED_BYTES), max(0, end - REMEMBERED_BYTES))
            lines = _last_lines(self._fd, end, count)
            with _open_regular_file(backup(self.path, 1)) as copy:
                if copy is not None and len(lines) < count and end <= TAIL_BYTES_MAX:
                    lines[:0] = _last_lines(copy, os.fstat(copy).st_size, count - len(lines))
            known = self._backup_fingerprint
            self._backup_fingerprint = _fingerprint(backup(self.path, 1))
            if self._backup_fingerprint == known:  # no rotation has interfered with this attempt
                break
        return b"".join(lines)

    def read(self) -> bytes:
        """Return the output written since the previous call, or ``b""`` if there is none.

        A large amount of output is spread over several calls.
        """
        if self._fd is None and not self._open():
            return b""
        assert self._fd is not None
        if os.path.exists(self.path) and not is_at_path(self._fd, self.path):
            new = self._read_new()
            if new:
                return new
            self.close()
            return self._read_new() if self._open() else b""
        if _fingerprint(backup(self.path, 1)) != self._backup_fingerprint or not self._position_is_valid():
            return self._read_after_rotation()
        self._backup_wait_polls = 0
        return self._read_new()

    def _open(self) -> bool:
        with _open_regular_file(self.path) as fd:
            self._fd = None if fd is None else os.dup(fd)
        self._position = 0
        self._last_bytes = b""
        self._backup_fingerprint = _fingerprint(backup(self.path, 1))
        return self._fd is not None

    def _read_new(self) -> bytes:
        assert self._fd is not None
        new = os.pread(self._fd, READ_BYTES_MAX, self._position)
        self._position += len(new)
        self._last_bytes = (self._last_bytes + new)[-REMEMBERED_BYTES:]
        return new

    def _position_is_valid(self) -> bool:
        """Whether the file still contains ``_last_bytes`` just before the read position."""
        assert self._fd is not None
        return (
            os.pread(self._fd, len(self._last_bytes), self._position - len(self._last_bytes))
            == self._last_bytes
        )

    def _read_after_rotation(self) -> bytes:
        """Return the unread output that a rotation has moved to backups, followed by the log's new output.

        The old read position is trusted only if the bytes before it are still ``_last_bytes``. If neither the
        backups nor the log confirm that after a few polls, reading restarts at the top of the log.
        """
        assert self._fd is not None
        latest = _fingerprint(backup(self.path, 1))
        with contextlib.ExitStack() as stack:
            opened = [stack.enter_context(_open_regular_file(path)) for path in self._new_backups()]
            copies = [fd for fd in opened if fd is not None]
            before = self._position - len(self._last_bytes)
            if (
                copies
                and _pread_concatenated([*copies, self._fd], len(self._last_bytes), before)
                == self._last_bytes
            ):
                rest = _pread_concatenated(copies, TAIL_BYTES_MAX, self._position)
                self._position = max(0, self._position - sum(os.fstat(fd).st_size for fd in copies))
                self._last_bytes = self._last_bytes[-self._position :] if self._position else b""
                self._backup_fingerprint = latest
                self._backup_wait_polls = 0
                return rest + self._read_new()
        if self._position_is_valid():  # a backup changed, but the log itself was not truncated
            self._backup_fingerprint = latest
            return self._read_new()
        self._backup_wait_polls += 1
        if self._backup_wait_polls < BACKUP_WAIT_POLLS_MAX:
            return b""
        self._position = 0
        self._last_bytes = b""
        self._backup_fingerprint = latest
        self._backup_wait_polls = 0
        return self._read_new()

    def _new_backups(self) -> list[Path]:
        """Return the backups created since the last check, oldest first."""
        found: list[Path] = []
        for number in range(1, BACKUPS_MAX + 1):
            path = backup(self.path, number)
            identity = _fingerprint(path)
            if identity is None or identity == self._backup_fingerprint:
                break
            found.insert(0, path)
        return found


def log_paths(client: ControlClient, name: str, stream: str | None) -> dict[str, Path]:
    """Map ``stdout`` and ``stderr``, or only ``stream`` if given, to the worker's log files.

    If both go to the same file, the result has the single key ``output``.
    """
    answer = client.ask("log_paths", id=name)
    paths = {which: Path(path) for which, path in answer.items() if path and stream in (None, which)}
    if len(set(paths.values())) < len(paths):
        paths = {"output": next(iter(paths.values()))}
    if not paths:
        raise GuardError(f"the guard does not capture {stream or 'output'} of {name}")
    return paths


class LogPrinter:
    """Prints the last ``count`` lines of a worker's logs. With ``follow``, it also prints new output.

    A single log is printed verbatim. Separate stdout and stderr logs are interleaved line by line, with
    ``tail``-style headings.
    """

    def __init__(
        self, name: str, paths: dict[str, Path], count: int, *, follow: bool, json_wanted: bool
    ) -> None:
        self._name = name
        self._is_following = follow
        self._json_wanted = json_wanted
        self._by_line = json_wanted or len(paths) > 1
        self._heading = ""
        self._files = {stream: RotatingFile(path) for stream, path in paths.items()}
        self._followers = {
            stream: self._make_follower(stream, file.tail(count)) for stream, file in self._files.items()
        }

    def _make_follower(self, stream: str, tail: bytes) -> LogFollower:
        unread = io.BytesIO(tail)
        read = sequential(
            lambda size: unread.read(size) or (self._files[stream].read() if self._is_following else b"")
        )
        return LogFollower(stream, read, READ_BYTES_MAX, hold_s=inf if self._by_line else 0.0)

    def switch_to(self, paths: dict[str, Path]) -> None:
        """For each stream whose path has changed, switch to the new file and read it from the top."""
        for stream, path in paths.items():
            if (file := self._files.get(stream)) is None or file.path != path:
                if file is not None:
                    file.close()
                self._files[stream] = RotatingFile(path)
                self._followers.setdefault(stream, self._make_follower(stream, b""))

    def print_new(self) -> None:
        """Print the new output. Unless following, also flush a final line that lacks a newline."""
        for stream, follower in self._followers.items():
            while content := follower.poll(flush=not self._is_following):
                sys.stdout.buffer.write(self._format(stream, content) if self._by_line else content)
                sys.stdout.buffer.flush()
                if self._is_following:  # one chunk per call, so that stdout cannot starve stderr
                    break

    def close(self) -> None:
        for file in self._files.values():
            file.close()

    def _format(self, stream: str, content: bytes) -> bytes:
        content = content.removesuffix(b"\n")
        if self._json_wanted:
            lines = content.decode(errors="backslashreplace").split("\n")
            records = [{"worker_id": self._name, "stream": stream, "line": line} for line in lines]
            return "".join(json.dumps(record) + "\n" for record in records).encode()
        previous = self._heading
        self._heading = f"==> {self._name} {stream} <==\n"
        separator = "\n" if previous else ""
        heading = "" if previous == self._heading else separator + self._heading
        return heading.encode() + content + b"\n"


def follow_logs(
    client: ControlClient, name: str, stream: str | None, printer: LogPrinter, sleep: Callable[[float], None]
) -> None:
    """Print new output indefinitely, switching files if a restarted guard reports different paths."""
    unreachable = False
    while True:
        for _ in range(POLLS_PER_LOG_PATH_REFRESH):
            sleep(POLL_S)
            printer.print_new()
        try:
            printer.switch_to(log_paths(client, name, stream))
            unreachable = False
        except GuardUnreachable as error:
            if not unreachable:
                click.echo(f"{error}; still following {name}'s files", err=True)
            unreachable = True
