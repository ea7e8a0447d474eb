"""Lets the CLI discover the current user's running guards (process supervisors).

Each guard writes an *entry*, a small JSON file with the path of its control socket, to a private directory
(see ``env.guard_folders``). A killed guard leaves a stale entry behind. Such entries are ignored because
nothing listens on their socket, and the next guard to start deletes them. Directories that other users can
access are skipped.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from procguard.guard.control.socket_file import (
    hashed_name,
    is_listening,
    is_private,
    make_private,
)
from procguard.system.files import replace_file

ENTRIES_READ_MAX = 200
ENTRY_BYTES_MAX = 64 << 10
SUFFIX = ".json"


class Entry(NamedTuple):
    """A guard's registry entry. ``started_at`` is in Unix seconds, and paths are absolute."""

    pid: int
    socket: str
    state_file: str
    config: str | None
    started_at: float


def register(entry: Entry, directories: Sequence[Path]) -> Path | None:
    """Write the entry to the first usable directory and return its path, or None if none is usable."""
    for directory in directories:
        path = directory / (hashed_name(Path(entry.state_file)) + SUFFIX)
        if make_private(directory):
            with contextlib.suppress(OSError):  # the file system is full or read-only
                replace_file(path, json.dumps(entry._asdict()).encode())
                return path
    return None


def running_guards(directories: Sequence[Path]) -> list[Entry]:
    """Return the entries of running guards, oldest first."""
    found = {entry.socket: entry for _, entry in _entries(directories) if is_listening(Path(entry.socket))}
    return sorted(found.values(), key=lambda entry: entry.started_at)


def remove_stale_entries(directories: Sequence[Path]) -> None:
    for path, entry in _entries(directories):
        if not is_listening(Path(entry.socket)):
            with contextlib.suppress(OSError):
                path.unlink(missing_ok=True)


def _entries(directories: Sequence[Path]) -> Iterator[tuple[Path, Entry]]:
    for directory in directories:
        if not is_private(directory):
            continue
        for path in sorted(directory.glob(f"guard-*{SUFFIX}"))[:ENTRIES_READ_MAX]:
            if entry := _read(path):
                yield path, entry


def _read(path: Path) -> Entry | None:
    """Parse an entry. Returns None if it is truncated or in another version's format."""
    try:
        with path.open("rb") as file:
            content = json.loads(file.read(ENTRY_BYTES_MAX))
        config = content["config"]
        return Entry(
            int(content["pid"]),
            str(content["socket"]),
            str(content["state_file"]),
            None if config is None else str(config),
            float(content["started_at"]),
        )
    except (OSError, ValueError, TypeError, KeyError, RecursionError):
        return None
