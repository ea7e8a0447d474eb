"""A worker's log file, which is rotated in place by moving its oldest output to a backup.

Rotation is lossless on file systems that can remove a range from the front of a file (ext4, XFS). Elsewhere
the file is truncated, which loses any output written in the few microseconds between the last copy and the
truncation.

Byte offsets stay valid across rotations and crashes. A rotation has three steps: copy the front of the file
to a backup, overwrite the first bytes with a unique mark, and cut (remove) the front. After a crash, the mark
shows whether the cut has happened. Comparing the file with the backup would not show that, because a log may
repeat the same line.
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
from procguard.system.files import opened
from procguard.system.kernel_calls import collapse_range

_log = logging.getLogger(__name__)

BLOCK_BYTES = 4096
COPY_BYTES = 8 << 20
CATCH_UP_ROUNDS_MAX = 100


class LogFile:
    """A rotating log file. Thread-safe; reads wait for a rotation in progress.

    ``bytes_max`` and ``backups`` may be changed. The file is not rotated until they are set.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.bytes_max: int | None = None
        self.backups = 0
        self.size_seen = 0
        """The size at the last check, which ``LogFiles`` uses to estimate the growth rate."""
        self._lock = threading.Lock()
        """Held for a whole rotation, so that readers wait for it."""
        self._run_lock = threading.Lock()
        """Held only briefly, for example while the front of the file is removed."""
        self._run_start = 0
        """The position where the current run's output starts, or -N if its first N bytes were rotated out."""
        self._position: Position | None = None
        self._size_known = 0
        """The last observed size. A smaller size means that another program truncated the file."""
        self._open_log: OpenLog | None = None
        """Set while a worker writes to the file. Guarded by ``_run_lock``."""

    def begin_run(self, descriptor: int | None, writer: tuple[int, int] | None = None) -> None:
        """Mark the start of a worker's run.

        Args:
            descriptor: The descriptor that a newly started process will write to. If given, the file's
                existing content belongs to earlier runs. If None, it belongs to this run.
            writer: The PID of an adopted worker, and its descriptor for this file.
        """
        self.end_run()
        with self._run_lock:
            self._run_start = 0 if descriptor is None else os.fstat(descriptor).st_size
            with contextlib.suppress(OSError):
                self._open_log = (
                    OpenLog.of_process(self.path, *writer) if writer else OpenLog(self.path, self.path)
                )

    def end_run(self) -> None:
        """Release the worker's file.

        If the file was deleted or renamed, its remaining output is first moved to the configured path.
        """
        with self._run_lock:
            detached = self._open_log is not None and not self._open_log.is_attached
        if detached:
            with self._lock:
                self._settled(is_final=True)
        with self._run_lock:
            if self._open_log is not None:
                self._open_log.close()
            self._open_log = None

    def tail(self, bytes_max: int, *, wait: bool = True) -> bytes:
        """Return up to ``bytes_max`` of the last retained bytes of the current run's output.

        During a rotation, ``wait=False`` returns no bytes instead of blocking.
        """
        if not self._lock.acquire(blocking=wait):
            return b""
        try:
            self._settled()
            size = size_of(self.path)
            wanted = max(0, min(bytes_max, size - self._run_start))
            last = _last_bytes(self.path, min(wanted, size))
            return _last_bytes(backup(self.path, 1), wanted - len(last)) + last if wanted > size else last
        finally:
            self._lock.release()

    def read(self, offset: int | None, bytes_max: int) -> LogPart:
        """Read from ``offset``, skipping discarded bytes. With ``offset=None``, read the end of the log."""
        with self._lock:
            return read_part(self.path, self._settled(), offset, bytes_max)

    def advance(self, offset: int) -> None:
        """If the log ends before ``offset``, assume it was recreated, and make ``offset`` its start."""
        with self._lock:
            if self._settled().start + size_of(self.path) < offset:
                self._save_position(Position(offset, offset))

    def settle(self) -> None:
        """Finish an interrupted rotation, and detect changes that other programs made to the file."""
        with self._lock:
            self._settled()

    def cut_front(self, *, keep: bool) -> None:
        """Remove whole blocks from the front. With ``keep``, they become the newest backup.

        Raises:
            OSError: The file was not cut.
        """
        with self._lock, opened(self.path, os.O_RDWR) as source:
            self._settled()
            size = os.fstat(source).st_size
            whole = (size - 1) // BLOCK_BYTES * BLOCK_BYTES
            if keep and whole > 0:
                with opened(self._unfinished, os.O_WRONLY | os.O_CREAT | os.O_TRUNC) as target:
                    copy(source, target, 0, whole)
                self._mark(source)
                self._cut_copied(source)
                with contextlib.suppress(OSError):  # retried at the next check
                    self._name_backup()
            elif not keep and size >= BLOCK_BYTES:
                self._mark(source, size // BLOCK_BYTES * BLOCK_BYTES)
                self._cut_uncopied(source)
            self._size_known = 0
            self._follow_external_changes()

    def drop_unfinished_backup(self) -> None:
        """Remove a backup that could not be written completely."""
        with contextlib.suppress(OSError):
            self._unfinished.unlink()

    def drop_oldest_backup(self) -> None:
        """Remove the oldest backup to free disk space."""
        for number in range(self.backups, 0, -1):
            if backup(self.path, number).exists():
                with contextlib.suppress(OSError):
                    backup(self.path, number).unlink()
                return

    # --- with ``_lock`` held

    @property
    def _unfinished(self) -> Path:
        return self.path.with_name(f"{self.path.name}.tmp")

    def _settled(self, *, is_final: bool = False) -> Position:
        """Return the log's up-to-date offsets and rotation state. ``is_final`` means the run is ending."""
        if self._position is None:
            self._position = read_position(self.path)
        if self._position.stage is not Stage.IDLE:
            self._finish_rotation()
        self._follow_external_changes(is_final=is_final)
        return self._position

    def _follow_external_changes(self, *, is_final: bool = False) -> None:
        """Keep offsets valid and output flowing after the file was truncated, deleted, or renamed."""
        assert self._position is not None
        with self._run_lock:
            size, log = size_of(self.path), self._open_log
            detached = log if log is not None and not log.is_attached else None
            if detached is not None:
                size = size_of(self.path)  # the first size may predate the deletion or rename
            elif log is not None:
                log.mark_attached(size)
            if size < self._size_known:
                self._save_position(self._position.after_cut(self._size_known, kept=False))
                self._run_start = 0
            if detached is not None:
                with contextlib.suppress(OSError):  # retried at the next check
                    detached.move_output(0 if is_final else self.bytes_max or 0)
                size = size_of(self.path)
            self._size_known = size

    def _finish_rotation(self) -> None:
        assert self._position is not None
        try:
            if self._position.stage in (Stage.MARKING, Stage.MARKED):
                with opened(self.path, os.O_RDWR) as source:
                    self._finish_cut(source)
            if self._position.stage is Stage.MOVING:
                self._name_backup()
        except OSError as error:
            _log.warning("%s: could not finish log rotation (%s)", self.path, error.strerror)
            self._save_position(Position(self._position.start, self._position.start))

    def _finish_cut(self, source: int) -> None:
        position = self._position
        assert position is not None
        mark = position.mark.encode()
        if position.stage is Stage.MARKED and os.pread(source, len(mark), 0) != mark:
            size = position.cut or size_of(self._unfinished)
            self._save_position(position.after_cut(size, kept=not position.cut))
            return
        self._mark(source, position.cut)
        if position.cut:
            self._cut_uncopied(source)
        else:
            self._cut_copied(source)

    def _mark(self, source: int, cut: int = 0) -> None:
        """Overwrite the file's first bytes with a unique mark. The caller makes any backup beforehand.

        ``cut`` is the number of bytes that this rotation discards, or 0 if it keeps a backup.
        """
        assert self._position is not None
        mark = f"[{secrets.token_hex(16)}]\n"
        marking = self._position._replace(stage=Stage.MARKING, mark=mark, cut=cut)
        self._save_position(marking)
        os.pwrite(source, mark.encode(), 0)
        self._save_position(marking._replace(stage=Stage.MARKED))

    def _cut_copied(self, source: int) -> None:
        assert self._position is not None
        size = size_of(self._unfinished)
        if not self._collapse(source, size):
            size = self._copy_rest_and_truncate(source, size)
        self._save_position(self._position.after_cut(size, kept=True))

    def _cut_uncopied(self, source: int) -> None:
        assert self._position is not None
        size = self._position.cut
        if not self._collapse(source, size):
            size = os.fstat(source).st_size
            self._save_position(self._position._replace(cut=size))
            with self._run_lock:
                os.ftruncate(source, 0)
                self._run_start -= size
        self._save_position(self._position.after_cut(size, kept=False))
        self._run_start = max(0, self._run_start)  # the removed output has no backup

    def _copy_rest_and_truncate(self, source: int, copied: int) -> int:
        with opened(self._unfinished, os.O_WRONLY) as target:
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

    def _name_backup(self) -> None:
        assert self._position is not None
        keep_as_backup(self._unfinished, self.path, max(1, self.backups))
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
        sent = os.sendfile(target, source, begin, min(COPY_BYTES, end - begin))
        if not sent:  # truncated by another program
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
