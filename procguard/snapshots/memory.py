"""Computes how much memory snapshots may use without causing an out-of-memory kill."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

RESERVE = 0.1
"""The fraction of each memory limit (of the machine or of a cgroup) that snapshots must leave free."""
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
    """Return the free bytes under the tightest of the machine's and the cgroups' limits.

    Args:
        processes: the number of trainers on this node. Memory is set aside so that each trainer can return
            to its peak usage. The calling process's peak and current usage serve as the estimate.
    """
    machine, own = _numbers(root / "proc/meminfo"), _numbers(root / "proc/self/status")
    limits = [(machine["MemTotal"] << 10, machine["MemAvailable"] << 10), *_cgroup_limits(root)]
    below_peak = (own.get("VmHWM", 0) - own.get("VmRSS", 0)) << 10
    return int(min(free - RESERVE * limit for limit, free in limits)) - processes * below_peak


def _cgroup_limits(root: Path) -> Iterator[tuple[int, int]]:
    """Yield the limit and the free bytes of this process's cgroup and its ancestors."""
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controller, name = line.split(":", 2)
            if controller not in _CGROUP_FILES:
                continue
            limits, usage, caches = _CGROUP_FILES[controller]
            own = Path(name.lstrip("/"))
            for group in (root / "sys/fs/cgroup" / controller / each for each in (own, *own.parents)):
                for file in limits:
                    with suppress(OSError, ValueError):  # not visible in this container, or "max"
                        limit, stat = int((group / file).read_text()), _numbers(group / "memory.stat")
                        used = int((group / usage).read_text()) - sum(stat.get(each, 0) for each in caches)
                        yield limit, limit - used


def _numbers(path: Path) -> dict[str, int]:
    rows = (line.split() for line in path.read_text(errors="replace").splitlines())
    return {row[0].rstrip(":"): int(row[1]) for row in rows if len(row) > 1 and row[1].isdecimal()}
