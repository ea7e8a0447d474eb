"""Packs a run's logs into one archive that is small enough for a bug report."""

from __future__ import annotations

import io
import os
import tarfile
from pathlib import Path

SUFFIXES = (".json", ".jsonl", ".log", ".txt", ".xml")
WITHOUT_LOGS = ("checkpoints", "lightning_logs", "output", "run", "scratch")
FILE_BYTES_MAX = 256 << 10
ARCHIVE_BYTES_MAX = 14 << 20


def write_archive(directory, path, *, first):
    """Pack the logs in ``directory``. If not all fit, the subdirectories in ``first`` are preferred."""

    def priority(file):
        parts = file.relative_to(directory).parts
        return len(parts) > 1, parts[0] not in first, parts

    with path.open("wb") as output, tarfile.open(fileobj=output, mode="w:gz") as archive:
        for file in sorted(find_logs(directory), key=priority):
            archive.fileobj.flush()  # the compressor has a buffer
            if output.tell() > ARCHIVE_BYTES_MAX:
                break
            content = read_ends(file)
            entry = tarfile.TarInfo(f"gpu-suite/{file.relative_to(directory)}")
            entry.size = len(content)
            entry.mtime = int(file.stat().st_mtime)
            archive.addfile(entry, io.BytesIO(content))


def find_logs(directory):
    for parent, subdirectories, names in os.walk(directory):
        subdirectories[:] = [name for name in subdirectories if name not in WITHOUT_LOGS]
        for file in (Path(parent, name) for name in names):
            if file.suffix in SUFFIXES and file.is_file() and file.stat().st_size:
                yield file


def read_ends(file):
    """Return the content, without the middle of a long file."""
    with file.open("rb") as source:
        if file.stat().st_size <= FILE_BYTES_MAX:
            return source.read()
        beginning = source.read(FILE_BYTES_MAX // 2)
        source.seek(-FILE_BYTES_MAX // 2, os.SEEK_END)
        return beginning + b"\n[...]\n" + source.read()
