"""Measures a process tree's CPU, memory, and output, and maps processes to workers.

Workers are sampled often, so this module reads /proc directly. That is about 10 times faster than psutil for
reading one process's usage, and about 90 times faster for listing a tree.

This module never signals or reaps a process. Queries about an exited or unreadable process return None
instead of raising.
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
ANCESTORS_COUNT_MAX = 64
_STAT_BYTES_MAX = 1024


class ProcessTree:
    """A process and its descendants.

    The root's ``stat`` file is kept open. An open /proc file always refers to the original process, even if
    the PID is reused.
    """

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._fd: int | None = None
        with contextlib.suppress(OSError):
            self._fd = os.open(f"/proc/{pid}/stat", os.O_RDONLY | os.O_CLOEXEC)

    def close(self) -> None:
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
        cpu_s = root.cpu_s
        memory_bytes = root.memory_bytes
        children = descendants(self.pid)
        for pid in children:
            if content := _read(f"{pid}/stat"):
                more_cpu_s, more_bytes = proc.parse_usage(content)
                cpu_s = cpu_s + more_cpu_s
                memory_bytes = memory_bytes + more_bytes
        return Usage(cpu_s, memory_bytes, _output_fingerprint(self.pid, children))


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
    """Return the worker that ``pid`` belongs to, or None. ``workers`` is keyed by root PID.

    A daemonized process is no longer a descendant of its worker. It is matched by its session, or by a unique
    ID that it inherited in an environment variable.
    """
    for relative in ancestors(pid):
        if relative in workers:
            return workers[relative]
    tokens = _inherited_ids(pid)
    return next((name for root, name in workers.items() if tokens and _inherited_ids(root) == tokens), None)


def ancestors(pid: int) -> tuple[int, ...]:
    """Return ``pid``, the PIDs of its ancestors, and the PID of its session leader."""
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


def _output_fingerprint(root: int, children: list[int]) -> tuple[int, ...]:
    """Return a value that changes whenever a process in the tree writes to stdout or stderr.

    File sizes alone could repeat after log rotation, so modification times are included. Pipes and devices
    have no size, so the root's I/O counter (``wchar``) is used for them.
    """
    root_files = _output_files(root)
    files = {*root_files, *(file for pid in children for file in _output_files(pid))}
    numbers = [number for file in sorted(files) for number in file]
    if len(root_files) < 2:
        numbers += [
            int(line.removeprefix(b"wchar:"))
            for line in _read(f"{root}/io").splitlines()
            if line.startswith(b"wchar:")
        ]
    return tuple(numbers)


def _output_files(pid: int) -> list[tuple[int, int, int]]:
    """Return the inode, size and modification time of stdout and stderr, if they are regular files."""
    files = []
    for fd in (1, 2):
        with contextlib.suppress(OSError):
            status = os.stat(f"/proc/{pid}/fd/{fd}")
            if stat.S_ISREG(status.st_mode):
                files.append((status.st_ino, status.st_size, status.st_mtime_ns))
    return files


def _inherited_ids(pid: int) -> tuple[str, ...]:
    with contextlib.suppress(OSError):  # out of file descriptors, so the owner is unknown
        return tokens_of(pid) or ()
    return ()


def _read(path: str) -> bytes:
    with contextlib.suppress(OSError):
        return proc.read_entry(path) or b""
    return b""
