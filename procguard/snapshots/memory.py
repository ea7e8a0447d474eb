"""Computes the memory budget for snapshots (in-memory checkpoints), to avoid triggering the OOM killer."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from procguard.env import Variable
from procguard.snapshots.server.messages import SOCKET_ENV_VAR

HEADROOM_FRACTION = 0.1
"""The fraction of the machine's memory, and of each cgroup limit, that snapshots must leave free."""
_ANONYMOUS_KIB = re.compile(rb"\nRssAnon:\s*(\d+)")
_CGROUP_FILES = {
    "": (("memory.max", "memory.high"), "memory.current", ("active_file", "inactive_file")),
    "memory": (
        ("memory.limit_in_bytes",),
        "memory.usage_in_bytes",
        ("total_active_file", "total_inactive_file"),
    ),
}
"""Where to read the limits, the usage and the page cache size, by controller name ("" for cgroup v2)."""


def spare_bytes(processes: int = 1, root: Path = Path("/")) -> int:
    """Return how many more bytes snapshots may allocate under the tightest machine or cgroup limit.

    ``processes`` is the number of training processes on this node. The result leaves room for each of them to
    grow back to its peak, assuming that they all use as much memory as the calling process.
    """
    machine = _read_stats(root / "proc/meminfo")
    limits = [(machine["MemTotal"] << 10, machine["MemAvailable"] << 10), *_cgroup_limits(root)]
    spare = int(min(free - HEADROOM_FRACTION * limit for limit, free in limits))
    return spare - processes * below_peak_bytes(root)


def below_peak_bytes(root: Path = Path("/")) -> int:
    """Return how far the calling process's memory is below its peak.

    If the launcher has measured the peak, only anonymous memory counts. Otherwise, mapped files count too.
    """
    own = _read_stats(root / "proc/self/status")
    if isinstance(socket_path := Variable(SOCKET_ENV_VAR, str).read(os.environ), str):
        with suppress(OSError, ValueError):
            peak = int(peak_file(socket_path, os.getpid()).read_text())
            return max(0, peak - (own.get("RssAnon", 0) << 10))
    return (own.get("VmHWM", 0) - own.get("VmRSS", 0)) << 10


def anonymous_bytes(pid: int) -> int:
    """Return the resident memory of a process, without mapped files and shared memory such as snapshots."""
    # The launcher calls this many times per second, which is too often to parse the whole file.
    with open(f"/proc/{pid}/status", "rb", buffering=0) as file:
        found = _ANONYMOUS_KIB.search(file.read())
    return int(found[1]) << 10 if found else 0


def peak_file(socket_path: str, pid: int) -> Path:
    """Return the file in which the snapshot server at ``socket_path`` keeps a worker's peak."""
    return Path(socket_path).with_name(f"peak-{pid}")


def _cgroup_limits(root: Path) -> Iterator[tuple[int, int]]:
    """Yield the limit and the free bytes of this process's cgroup and its ancestors."""
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controller, name = line.split(":", 2)
            if controller not in _CGROUP_FILES:
                continue
            limits, usage, caches = _CGROUP_FILES[controller]
            own = Path(name.lstrip("/"))
            for group in (root / "sys/fs/cgroup" / controller / group for group in (own, *own.parents)):
                for file in limits:
                    with suppress(OSError, ValueError):  # cgroup not mounted here, or no limit ("max")
                        limit = int((group / file).read_text())
                        stat = _read_stats(group / "memory.stat")
                        used = int((group / usage).read_text()) - sum(stat.get(cache, 0) for cache in caches)
                        yield limit, limit - used


def _read_stats(path: Path) -> dict[str, int]:
    rows = (line.split() for line in path.read_text(errors="replace").splitlines())
    return {row[0].rstrip(":"): int(row[1]) for row in rows if len(row) > 1 and row[1].isdecimal()}
