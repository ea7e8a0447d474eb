"""Measures a process tree's CPU, memory, and output, and maps processes to workers.

Workers are sampled often, so this reads /proc directly. Reading an already open ``stat`` file takes 5 us
compared with 64 us for psutil's ``oneshot``, and listing a tree takes 20 us compared with 1.8 ms for psutil's
``children``, which scans every process.

This module never signals or reaps. A process that is gone or unreadable gives None instead of an error.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Mapping
from typing import TypeVar

from procguard.process.health.events import Usage
from procguard.process.orphans import tokens_of
from procguard.system import proc

K = TypeVar("K")

PROCESSES_COUNT_MAX = 1_000
"""The maximum number of processes examined per worker."""
ANCESTORS_COUNT_MAX = 64
_STAT_BYTES_MAX = 1024


class ProcessTree:
    """A process and its descendants. The root's ``stat`` file stays open, which guards against PID reuse."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._fd: int | None = None
        with contextlib.suppress(OSError):
            self._fd = os.open(f"/proc/{pid}/stat", os.O_RDONLY | os.O_CLOEXEC)

    def close(self) -> None:
        """Close ``stat``."""
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None

    def root_usage(self) -> Usage | None:
        """Return the usage of the root alone, including the CPU time of its reaped children."""
        if self._fd is None:
            return None
        try:
            return Usage(*proc.parse_usage(os.pread(self._fd, _STAT_BYTES_MAX, 0)))
        except (OSError, ValueError):
            return None

    def usage(self) -> Usage | None:
        """Return the combined usage of the root and its live descendants."""
        root = self.root_usage()
        if root is None:
            return None
        cpu_s, memory_bytes = root.cpu_s, root.memory_bytes
        children = descendants(self.pid)
        for pid in children:
            if content := _read(f"{pid}/stat"):
                more_cpu_s, more_bytes = proc.parse_usage(content)
                cpu_s, memory_bytes = cpu_s + more_cpu_s, memory_bytes + more_bytes
        return Usage(cpu_s, memory_bytes, _output(self.pid, children))


def descendants(pid: int) -> list[int]:
    """Return a bounded list of a process's live descendants, parents first."""
    found = [pid]
    for parent in found:  # the list grows during iteration
        with contextlib.suppress(OSError):
            found += [child for child in proc.children_of(parent) or () if child not in found]
        if len(found) >= PROCESSES_COUNT_MAX:
            break
    return found[1:PROCESSES_COUNT_MAX]


def owner_of(pid: int, workers: Mapping[int, K]) -> K | None:
    """Return the worker that owns ``pid``, based on its ancestors, session, or start token.

    A descendant that left the tree, such as a daemon, is still in the worker's session, or at least has the
    worker's start token (a unique ID per start) in its initial environment.
    """
    for relative in ancestors(pid):
        if relative in workers:
            return workers[relative]
    tokens = _tokens(pid)
    return next((name for root, name in workers.items() if tokens and _tokens(root) == tokens), None)


def ancestors(pid: int) -> tuple[int, ...]:
    """Return the process, its ancestors, and its session leader, as far as they are visible."""
    found: list[int] = []
    session: list[int] = []
    with contextlib.suppress(OSError):
        while pid > 1 and len(found) < ANCESTORS_COUNT_MAX:
            found.append(pid)
            if (seen := proc.find_stat(pid)) is None:
                break
            session = session or [seen.session]
            pid = seen.parent
    return (*found, *session)


def _output(root: int, children: list[int]) -> tuple[int, ...]:
    """Return numbers that change when a process of the tree writes output.

    The numbers include each output file's modification time, because a file may have the same size again
    after log rotation. If the root process writes to a pipe or device, its total count of written bytes is
    included too.
    """
    root_files = _output_files(root)
    files = {*root_files, *(file for pid in children for file in _output_files(pid))}
    numbers = [number for file in sorted(files) for number in file]
    if len(root_files) < 2:
        numbers += [int(line[6:]) for line in _read(f"{root}/io").splitlines() if line.startswith(b"wchar:")]
    return tuple(numbers)


def _output_files(pid: int) -> list[tuple[int, int, int]]:
    files = []
    for fd in (1, 2):
        with contextlib.suppress(OSError):
            status = os.stat(f"/proc/{pid}/fd/{fd}")
            if stat.S_ISREG(status.st_mode):
                files.append((status.st_ino, status.st_size, status.st_mtime_ns))
    return files


def _tokens(pid: int) -> tuple[str, ...]:
    with contextlib.suppress(OSError):  # out of file descriptors, so the owner is unknown
        return tokens_of(pid) or ()
    return ()


def _read(path: str) -> bytes:
    with contextlib.suppress(OSError):
        return proc.read_entry(path) or b""
    return b""
