"""Persistent byte offsets for a rotating log, and reads that span its backups.

``x.log`` holds the newest output, ``x.log.1`` the output before that, and so on. Offsets count from the first
byte ever written. The *position file*, ``.x.log.start``, stores the offset at which ``x.log`` begins.

A rotation *cuts* (removes) the front of ``x.log``, usually after copying it to a backup. The position file
records each stage, so that a rotation can be finished after a crash. To make it possible to tell whether the
cut happened, a random *marker* is written over the first bytes of ``x.log`` just before the cut.

``log_file`` performs these rotations. The guard's ``log_copy`` renames whole files, and needs no marker.
"""

from __future__ import annotations

import json
import os
from enum import Enum
from pathlib import Path
from typing import NamedTuple

from procguard.process.log_offsets import LogPart
from procguard.system.files import exists, opened

_RECORD_BYTES = 256
"""The fixed size of the position file. A write this small cannot be torn by SIGKILL."""


class Stage(str, Enum):
    IDLE = "idle"
    MARKING = "marking"
    """The marker is about to be written, or may have been written already."""
    MARKED = "marked"
    """The marker was written. If the file still starts with it, the cut has not happened yet."""
    MOVING = "moving"
    """The cut is done, but the backup still has its temporary name."""


class Position(NamedTuple):
    """The contents of the position file."""

    start: int = 0
    """The offset of the first byte of ``x.log``."""
    kept_from: int = 0
    """The lowest offset that may be read. It advances when output is discarded without a backup."""
    stage: Stage = Stage.IDLE
    mark: str = ""
    cut: int = 0
    """The number of bytes to cut if the rotation makes no backup. 0 means to cut as much as was backed up."""

    def after_cut(self, size: int, *, kept: bool) -> Position:
        """Return the position after cutting ``size`` bytes. ``kept`` means that they were backed up."""
        start = self.start + size
        return Position(start, self.kept_from if kept else start, Stage.MOVING if kept else Stage.IDLE)


def read_position(path: Path) -> Position:
    """Return the saved position of the log at ``path``, or the default if no valid position was saved."""
    try:
        start, kept_from, stage, mark, cut = json.loads(position_file(path).read_bytes())
        if not all(type(number) is int and number >= 0 for number in (start, kept_from, cut)):
            return Position()
        return Position(start, kept_from, Stage(stage), str(mark), cut)
    except (OSError, ValueError, TypeError):
        return Position()


def write_position(path: Path, position: Position) -> None:
    """Save the position in place, which also works on a full disk. Raises ``OSError``."""
    record = json.dumps(position).ljust(_RECORD_BYTES).encode()
    with opened(position_file(path), os.O_WRONLY | os.O_CREAT) as descriptor:
        os.pwrite(descriptor, record, 0)


def position_file(path: Path) -> Path:
    """Return the path of the position file, which is hidden so that it is not mistaken for a log."""
    return path.with_name(f".{path.name}.start")


def backup(path: Path, number: int) -> Path:
    """Return the path of a backup. Number 1 is the newest."""
    return path.with_name(f"{path.name}.{number}")


def keep_as_backup(source: Path, path: Path, backups: int) -> None:
    """Make ``source`` the newest backup of the log at ``path``, keeping at most ``backups`` backups.

    Safe to repeat after an interruption. Raises ``OSError``.
    """
    if not exists(source):
        return
    free = next((number for number in range(1, backups) if not exists(backup(path, number))), backups)
    for number in range(free - 1, 0, -1):
        backup(path, number).rename(backup(path, number + 1))
    source.rename(backup(path, 1))


def read_part(path: Path, position: Position, offset: int | None, bytes_max: int) -> LogPart:
    """Read up to ``bytes_max`` bytes of the log and its backups. ``offset=None`` reads the end."""
    end = position.start + size_of(path)
    wanted = end - bytes_max if offset is None else offset
    wanted = min(max(wanted, position.kept_from), end)
    # Go back to the backup that holds the wanted offset, and then read forward from there.
    number = 0
    begin = position.start
    while wanted < begin:
        size = size_of(backup(path, number + 1))
        if not size:
            wanted = begin
            break
        number = number + 1
        begin = begin - size
    content = b""
    for generation in range(number, -1, -1):
        file = backup(path, generation) if generation else path
        content += _read(file, wanted + len(content) - begin, bytes_max - len(content))
        begin += size_of(file)
        if wanted + len(content) < begin:  # reached bytes_max, or the file was truncated
            break
    return LogPart(wanted, content, max(end, wanted + len(content)))


def size_of(path: Path) -> int:
    """Return the file size, or 0 if it is unavailable."""
    try:
        return os.stat(path).st_size
    except OSError:
        return 0


def _read(path: Path, begin: int, count: int) -> bytes:
    try:
        with opened(path, os.O_RDONLY) as descriptor:
            return os.pread(descriptor, count, begin)
    except OSError:
        return b""
