"""Detects whether a worker's SIGKILL came from the OOM killer.

The kernel log names the victim, but only root can read it. Instead, this module watches the ``oom_kill``
counter of the supervisor's cgroup, or of the whole machine. A SIGKILL is attributed to the OOM killer if the
counter has increased since the previous check.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

_COUNTER = b"\noom_kill "
COUNTERS_BYTES_MAX = 64 << 10


class OomWatch:
    """Watches the OOM kill counter in the first of ``files`` that has one.

    The file is kept open so that a check takes only about 4 us and does not delay the handling of an exit.
    """

    def __init__(self, files: Sequence[Path] | None = None) -> None:
        if files is None:
            files = counter_files()
        descriptors = (_open_counter_file(file) for file in files)  # lazy, so only one stays open
        self._descriptor = next((descriptor for descriptor in descriptors if descriptor is not None), None)
        self._last_count = self._current_count()

    def close(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    def has_risen(self) -> bool:
        """Return whether an OOM kill occurred since the previous call. False if no counter is available."""
        before = self._last_count
        self._last_count = self._current_count()
        return self._last_count > before

    def _current_count(self) -> int:
        return 0 if self._descriptor is None else _read_counter(self._descriptor) or 0


def counter_files(cgroups: Path = Path("/proc/self/cgroup")) -> list[Path]:
    """Return the candidate counter files: the cgroup's (v2 or v1) first, then the machine's."""
    files = []
    try:
        lines = cgroups.read_text(encoding="ascii").splitlines()
    except (OSError, ValueError):
        lines = []
    for line in lines:
        number, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        if number == "0":
            files.append(Path(f"/sys/fs/cgroup{path}/memory.events"))
        elif "memory" in controllers.split(","):
            files.append(Path(f"/sys/fs/cgroup/memory{path}/memory.oom_control"))
    return [*files, Path("/proc/vmstat")]


def _open_counter_file(file: Path) -> int | None:
    """Open ``file`` and return its descriptor, or None if it has no readable counter."""
    try:
        descriptor = os.open(file, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    except OSError:
        return None
    if _read_counter(descriptor) is None:
        os.close(descriptor)
        return None
    return descriptor


def _read_counter(descriptor: int) -> int | None:
    try:
        content = b"\n" + os.pread(descriptor, COUNTERS_BYTES_MAX, 0)
        begin = content.index(_COUNTER) + len(_COUNTER)
        return int(content[begin:].split(b"\n", 1)[0])
    except (OSError, ValueError):  # the file has no counter, or the cgroup was removed
        return None
