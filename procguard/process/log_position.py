"""Where a log begins, counted from the first byte that was ever written to it; kept in a file beside it.

A log that was cut never is what it was: ``x.log`` holds the newest part, ``x.log.1`` the one before, and so
on. The offset of the newest part's first byte stands in ``.x.log.start``, from the first cut on. Cutting a
file and noting it are two things, and a SIGKILL may come between them: so what is going to be done is noted
first, and whoever opens the log next finishes it.
"""

from __future__ import annotations

import json
import os
from enum import Enum
from pathlib import Path
from typing import NamedTuple

from procguard.process.log_offsets import LogPart
from procguard.system.files import opened

_RECORD_BYTES = 256
"""One write of so few bytes into a file's first page is not torn by a SIGKILL."""


class Stage(str, Enum):
    """How far a rotation has come."""

    IDLE = "idle"
    MARKING = "marking"
    """The file may begin with the mark already."""
    MARKED = "marked"
    """As long as the file begins with the mark, its front was not cut off."""
    MOVING = "moving"
    """It was cut; the newest backup has still to get its name."""


class Position(NamedTuple):
    """Offsets count from the first byte ever."""

    start: int = 0
    """Of the file's first byte."""
    kept_from: int = 0
    """From here on nothing is missing between the backups and the file."""
    stage: Stage = Stage.IDLE
    mark: str = ""
    cut: int = 0
    """How many bytes go without a backup; 0: those go that the unfinished backup holds."""

    def after_cut(self, size: int, *, kept: bool) -> Position:
        """The file begins so many bytes later."""
        start = self.start + size
        return Position(start, self.kept_from if kept else start, Stage.MOVING if kept else Stage.IDLE)


def read_position(path: Path) -> Position:
    """Of the log ``path``; a record that cannot be understood counts as none."""
    try:
        start, kept_from, stage, mark, cut = json.loads(position_file(path).read_bytes())
        if not all(type(number) is int and number >= 0 for number in (start, kept_from, cut)):
            return Position()
        return Position(start, kept_from, Stage(stage), str(mark), cut)
    except (OSError, ValueError, TypeError):
        return Position()


def write_position(path: Path, position: Position) -> None:
    """Note it, also on a disk that is full by now. Raises ``OSError``."""
    record = json.dumps(position).ljust(_RECORD_BYTES).encode()
    with opened(position_file(path), os.O_WRONLY | os.O_CREAT) as descriptor:
        os.pwrite(descriptor, record, 0)


def position_file(path: Path) -> Path:
    """Hidden, so that it is no log to anybody."""
    return path.with_name(f".{path.name}.start")


def backup(path: Path, number: int) -> Path:
    """1 is the newest."""
    return path.with_name(f"{path.name}.{number}")


def keep_as_backup(source: Path, path: Path, backups: int) -> None:
    """Make ``source`` the newest backup of the log ``path``, and drop the oldest of more than ``backups``.

    It may be repeated after it was interrupted. Raises ``OSError``.
    """
    if not source.exists():
        return
    free = next((number for number in range(1, backups) if not backup(path, number).exists()), backups)
    for number in range(free - 1, 0, -1):
        backup(path, number).rename(backup(path, number + 1))
    source.rename(backup(path, 1))


def read_part(path: Path, position: Position, offset: int | None, bytes_max: int) -> LogPart:
    """From ``offset`` on, or the last bytes; what a backup holds too."""
    end = position.start + size_of(path)
    wanted = end - bytes_max if offset is None else offset
    wanted = min(max(wanted, position.kept_from), end)
    number, begin = 0, position.start
    while wanted < begin:
        size = size_of(backup(path, number + 1))
        if not size:
            wanted = begin
            break
        number, begin = number + 1, begin - size
    content = b""
    for each in range(number, -1, -1):
        file = backup(path, each) if each else path
        content += _read(file, wanted + len(content) - begin, bytes_max - len(content))
        begin += size_of(file)
        if wanted + len(content) < begin:  # full, or somebody has cut it
            break
    return LogPart(wanted, content, max(end, wanted + len(content)))


def size_of(path: Path) -> int:
    """0 where there is none."""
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
