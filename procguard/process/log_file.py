"""In-place rotation of a log file that a worker process keeps open.

A rotation has three steps:

1. Copy the front of the file to a backup.
2. Overwrite the first bytes of the file with a random marker.
3. *Cut* (remove) the front of the file.

Step 3 removes the marker, so after a crash the supervisor can tell whether that step happened. Comparing the
file with the backup would be ambiguous, because logs repeat lines.

The cut is lossless where ``FALLOC_FL_COLLAPSE_RANGE`` is supported (ext4, XFS). Elsewhere the file is
truncated, which can lose a few microseconds of output.

A *log offset* counts from the first byte ever written, so it stays valid across rotations. A *run* is one
execution of the worker; successive runs append to the same file.

A ``Position`` (see ``log_position``) is saved at each stage: ``MARKING`` before step 2, ``MARKED`` after it,
and ``MOVING`` after step 3, until the backup has its final name. Its ``cut`` is nonzero only in a rotation
without a backup. A *detached* file is one that was deleted or renamed while the worker still writes to it.
"""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import threading
from pathlib import Path

from procguard.process.log_offsets import LogPart
from procguard.process.log_position import (
    Position,
    Stage,
    backup,
    keep_as_backup,
    read_part,
    read_position,
    size_of,
    write_position,
)
from procguard.process.output.open_log import OpenLog
from procguard.system.files import exists, opened
from procguard.system.kernel_calls import collapse_range, sendfile

_log = logging.getLogger(__name__)

BLOCK_BYTES = 4096
COPY_BYTES = 8 << 20
CATCH_UP_ROUNDS_MAX = 100


class LogFile:
    """A rotating log file. Thread-safe.

    ``log_rotation.LogFiles`` sets ``bytes_max`` and ``backups``, and calls ``cut_front`` when the file is too
    large. If that fails, it uses the ``drop_`` methods to free space, and cuts without a backup.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.bytes_max: int | None = None
        self.backups = 0
        self.size_seen = 0
        """The file size at the previous rotation check, used to estimate the growth rate."""
        self._lock = threading.Lock()
        """Held for a whole rotation, and by readers."""
        self._run_lock = threading.Lock()
        """Protects ``_run_start`` and ``_open_log``, so that starting a run need not wait for a rotation."""
        self._run_start = 0
        """Where the current run's output begins in the file. Negative if that part was rotated out."""
        self._position: Position | None = None
        self._last_observed_size = 0
        self._open_log: OpenLog | None = None
        """The file that the running worker has open, even if it was deleted or renamed."""

    def begin_run(self, descriptor: int | None, writer: tuple[int, int] | None = None) -> None:
        """Mark the start of a run.

        Args:
            descriptor: For a new process, the file descriptor that it will write to. Existing content is then
                attributed to earlier runs. None for a worker that is already running.
            writer: For a worker that is already running, its ``(pid, fd)`` for this file.
        """
        self.end_run()
        with self._run_lock:
            self._run_start = 0 if descriptor is None else os.fstat(descriptor).st_size
            with contextlib.suppress(OSError):
                self._open_log = (
                    OpenLog.of_process(self.path, *writer) if writer else OpenLog(self.path, self.path)
                )

    def end_run(self) -> None:
        """Mark the end of a run.

        If the log was deleted or renamed during the run, the worker kept writing to the old file. Read the
        remaining output through a descriptor that is still open, and append that output to ``path``.
        """
        with self._run_lock:
            detached = self._open_log is not None and not self._open_log.is_attached
        if detached:
            with self._lock:
                self._refresh_position(is_final=True)
        with self._run_lock:
            if self._open_log is not None:
                self._open_log.close()
            self._open_log = None

    def tail(self, bytes_max: int, *, wait: bool = True) -> bytes:
        """Return the last ``bytes_max`` bytes of the current run's output, or as many as are available.

        With ``wait=False``, return ``b""`` instead of blocking on a rotation.
        """
        if not self._lock.acquire(blocking=wait):
            return b""
        try:
            self._refresh_position()
            size = size_of(self.path)
            wanted = max(0, min(bytes_max, size - self._run_start))
            last = _last_bytes(self.path, min(wanted, size))
            if wanted > size:  # the run began before the last rotation
                return _last_bytes(backup(self.path, 1), wanted - len(last)) + last
            return last
        finally:
            self._lock.release()

    def read(self, offset: int | None, bytes_max: int) -> LogPart:
        """Read from a log offset, skipping any bytes that no longer exist. None reads the end of the log."""
        with self._lock:
            return read_part(self.path, self._refresh_position(), offset, bytes_max)

    def advance(self, offset: int) -> None:
        """Keep log offsets monotonic after the log was deleted and recreated.

        ``offset`` is the log offset that a reader has already reached. If the log ends before ``offset``,
        this method makes ``offset`` the log offset of the file's first byte.
        """
        with self._lock:
            if self._refresh_position().start + size_of(self.path) < offset:
                self._save_position(Position(offset, offset))

    def reconcile(self) -> None:
        """Finish an interrupted rotation, and detect changes that other programs made to the file."""
        with self._lock:
            self._refresh_position()

    def cut_front(self, *, keep: bool) -> None:
        """Rotate the file. With ``keep=False``, discard the removed output instead of backing it up.

        Raises:
            OSError: The file was not cut.
        """
        with self._lock, opened(self.path, os.O_RDWR) as source:
            self._refresh_position()
            size = os.fstat(source).st_size
            # The kernel collapses only whole blocks, and rejects a range that reaches the end of the file.
            whole_block_bytes = (size - 1) // BLOCK_BYTES * BLOCK_BYTES
            if keep and whole_block_bytes > 0:
                with opened(self._temp_backup_path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC) as target:
                    copy(source, target, 0, whole_block_bytes)
                self._write_marker(source)
                self._cut_with_backup(source)
                with contextlib.suppress(OSError):  # if renaming the backup fails, ``reconcile`` retries
                    self._rename_temp_backup()
            elif not keep and size >= BLOCK_BYTES:
                self._write_marker(source, size // BLOCK_BYTES * BLOCK_BYTES)
                self._cut_without_backup(source)
            # Otherwise, this cut would look like a truncation by another program.
            self._last_observed_size = 0
            self._handle_external_changes()

    def drop_unfinished_backup(self) -> None:
        with contextlib.suppress(OSError):
            self._temp_backup_path.unlink()

    def drop_oldest_backup(self) -> None:
        for number in range(self.backups, 0, -1):
            if exists(backup(self.path, number)):
                with contextlib.suppress(OSError):
                    backup(self.path, number).unlink()
                return

    # --- The methods below require ``_lock`` ---

    @property
    def _temp_backup_path(self) -> Path:
        return self.path.with_name(f"{self.path.name}.tmp")

    def _refresh_position(self, *, is_final: bool = False) -> Position:
        """Update the position from the files, and return it. Pass ``is_final`` when the worker has exited."""
        if self._position is None:
            self._position = read_position(self.path)
        if self._position.stage is not Stage.IDLE:
            self._finish_rotation()
        self._handle_external_changes(is_final=is_final)
        return self._position

    def _handle_external_changes(self, *, is_final: bool = False) -> None:
        """Handle truncation, deletion or renaming of the file by another program, such as logrotate."""
        assert self._position is not None
        with self._run_lock:
            size = size_of(self.path)
            log = self._open_log
            detached = log if log is not None and not log.is_attached else None
            if detached is not None:
                size = size_of(self.path)  # the earlier stat may have raced with a delete or rename
            elif log is not None:
                log.mark_attached(size)
            if size < self._last_observed_size:
                self._save_position(self._position.after_cut(self._last_observed_size, kept=False))
                self._run_start = 0
            if detached is not None:
                with contextlib.suppress(OSError):  # if moving the output fails, ``reconcile`` retries
                    # The argument is how far the old file may grow before it is truncated, which can lose
                    # concurrent writes. After the worker's exit, there are none.
                    detached.move_output(0 if is_final else self.bytes_max or 0)
                size = size_of(self.path)
            self._last_observed_size = size

    def _finish_rotation(self) -> None:
        assert self._position is not None
        try:
            if self._position.stage in (Stage.MARKING, Stage.MARKED):
                with opened(self.path, os.O_RDWR) as source:
                    self._finish_cut(source)
            if self._position.stage is Stage.MOVING:
                self._rename_temp_backup()
        except OSError as error:
            _log.warning("%s: could not finish log rotation (%s)", self.path, error.strerror)
            self._save_position(Position(self._position.start, self._position.start))

    def _finish_cut(self, source: int) -> None:
        """Complete an interrupted cut. If the marker is gone, only the position remains to be saved."""
        position = self._position
        assert position is not None
        mark = position.mark.encode()
        if position.stage is Stage.MARKED and os.pread(source, len(mark), 0) != mark:
            size = position.cut or size_of(self._temp_backup_path)
            self._save_position(position.after_cut(size, kept=not position.cut))
            return
        self._write_marker(source, position.cut)
        if position.cut:
            self._cut_without_backup(source)
        else:
            self._cut_with_backup(source)

    def _write_marker(self, source: int, cut: int = 0) -> None:
        """Write the marker. If the rotation makes no backup, ``cut`` is the number of bytes to remove."""
        assert self._position is not None
        mark = f"[{secrets.token_hex(16)}]\n"
        marking = self._position._replace(stage=Stage.MARKING, mark=mark, cut=cut)
        self._save_position(marking)
        os.pwrite(source, mark.encode(), 0)
        self._save_position(marking._replace(stage=Stage.MARKED))

    def _cut_with_backup(self, source: int) -> None:
        assert self._position is not None
        size = size_of(self._temp_backup_path)
        if not self._collapse(source, size):
            size = self._copy_rest_and_truncate(source, size)
        self._save_position(self._position.after_cut(size, kept=True))

    def _cut_without_backup(self, source: int) -> None:
        assert self._position is not None
        size = self._position.cut
        if not self._collapse(source, size):
            size = os.fstat(source).st_size
            self._save_position(self._position._replace(cut=size))
            with self._run_lock:
                os.ftruncate(source, 0)
                self._run_start -= size
        self._save_position(self._position.after_cut(size, kept=False))
        self._run_start = max(0, self._run_start)

    def _copy_rest_and_truncate(self, source: int, copied: int) -> int:
        with opened(self._temp_backup_path, os.O_WRONLY) as target:
            for _ in range(CATCH_UP_ROUNDS_MAX):
                size = os.fstat(source).st_size
                if size <= copied:
                    break
                copy(source, target, copied, size - copied)
                copied = size
        with self._run_lock:
            os.ftruncate(source, 0)
            self._run_start -= copied
        return copied

    def _collapse(self, source: int, size: int) -> bool:
        with self._run_lock:
            if not collapse_front(source, size):
                return False
            self._run_start -= size
            return True

    def _rename_temp_backup(self) -> None:
        assert self._position is not None
        keep_as_backup(self._temp_backup_path, self.path, max(1, self.backups))
        self._save_position(self._position._replace(stage=Stage.IDLE))

    def _save_position(self, position: Position) -> None:
        self._position = position
        with contextlib.suppress(OSError):  # on a full disk, the in-memory position stays valid
            write_position(self.path, position)


def copy(source: int, target: int, begin: int, size: int) -> None:
    """Copy ``size`` bytes at offset ``begin`` to the same offset in ``target``."""
    os.lseek(target, begin, os.SEEK_SET)
    end = begin + size
    while begin < end:
        sent = sendfile(target, source, begin, min(COPY_BYTES, end - begin))
        if not sent:  # another program truncated the source
            return
        begin += sent


def collapse_front(descriptor: int, size: int) -> bool:
    """Remove whole blocks from the front of a file. Return False if that is not possible."""
    return 0 < size < os.fstat(descriptor).st_size and collapse_range(descriptor, 0, size)


def _last_bytes(path: Path, count: int) -> bytes:
    if count <= 0:
        return b""
    try:
        with opened(path, os.O_RDONLY) as descriptor:
            return os.pread(descriptor, count, max(0, os.fstat(descriptor).st_size - count))
    except OSError:
        return b""
