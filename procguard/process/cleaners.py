"""Recognizes the processes that remove a worker's shared memory after its last other process has exited.

Killing them would leak the segments, and a segment with a fixed name would then block every restart.
"""

from __future__ import annotations

from procguard.process.reaper_program import TORCH_MANAGER, TRACKER
from procguard.system.proc import read_entry


def is_resource_tracker(pid: int) -> bool:
    """Whether this is the tracker of ``multiprocessing``, or of a fork such as loky. It exits immediately."""
    return TRACKER.search(read_entry(f"{pid}/cmdline") or b"") is not None


def is_torch_manager(pid: int) -> bool:
    """Whether this is ``torch_shm_manager``. It exits after seconds, but its segments have random names."""
    return TORCH_MANAGER.match(read_entry(f"{pid}/cmdline") or b"") is not None
