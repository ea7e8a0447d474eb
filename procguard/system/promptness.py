"""Lowers the wake-up latency of processes that sleep for hours and must then report a failure immediately.

The functions here are best effort, and do nothing outside Linux.
"""

from __future__ import annotations

import ctypes
import os
import platform
import struct

SLICE_NS = 500_000
"""The slice must be shorter than the default, but long enough to report a failure within one slice.

In benchmarks of 0.1, 0.5, 1 and 2 ms slices, 0.5 ms delivered failure notifications fastest.
"""

_MCL_CURRENT = 1
_MCL_ONFAULT = 4
_SCHED_SETATTR_NUMBERS = {"x86_64": 314, "aarch64": 274}
_SCHED_ATTR = struct.Struct("=IIQiIQQQ")
"""``struct sched_attr``: size, policy, flags, nice, priority, runtime, deadline, period."""


def request_short_time_slice() -> bool:
    """Request a short scheduler time slice for this thread and those it starts. Returns True on success.

    On a busy machine, a waking thread waits about 3 ms for a CPU. Since Linux 6.12, a thread with a shorter
    slice preempts others on wake-up. This needs no privileges, and does not increase the thread's CPU share.
    """
    number = _SCHED_SETATTR_NUMBERS.get(platform.machine())
    if number is None or platform.system() != "Linux":
        return False
    try:
        nice = os.getpriority(os.PRIO_PROCESS, 0)
        attributes = _SCHED_ATTR.pack(_SCHED_ATTR.size, os.SCHED_OTHER, 0, nice, 0, SLICE_NS, 0, 0)
        if os.sched_getscheduler(0) != os.SCHED_OTHER:
            return False  # do not override a scheduling policy set by the user
        return bool(ctypes.CDLL(None, use_errno=True).syscall(number, 0, attributes, 0) == 0)
    except (OSError, AttributeError):  # a sandbox may block these calls
        return False


def lock_mapped_pages() -> bool:
    """Lock this process's current mappings in memory as they are accessed. Returns True on success.

    Without locking, memory pressure can evict the code of an idle process. Paging it back in is slow, and can
    hang if it comes from a network file system that is down.

    Requires ``ulimit -l unlimited`` or CAP_IPC_LOCK. Future mappings are not locked, so ``RLIMIT_MEMLOCK``
    cannot make a later allocation fail.
    """
    if platform.system() != "Linux":
        return False
    try:
        return bool(ctypes.CDLL(None, use_errno=True).mlockall(_MCL_CURRENT | _MCL_ONFAULT) == 0)
    except AttributeError:
        return False
