"""Lowers the wake-up latency of processes that sleep for hours and must then react immediately.

``run_promptly``: on a busy machine, a waking thread waits about 3 ms for the running thread's time slice, and
a failure notification takes three wake-ups. Linux 6.12 and later let an unprivileged SCHED_OTHER thread
request a shorter slice (``sched_setattr(2)``). Such a thread preempts others, without getting more CPU time.

``stay_in_memory``: under memory pressure, such as from a data loader, the kernel evicts unused pages,
starting with program text. Reading them back needs a disk, or a file server that may be the cause of the
failure.

Both functions do nothing on systems other than Linux.
"""

from __future__ import annotations

import ctypes
import os
import platform
import struct

SLICE_NS = 500_000
"""The time slice to request: shorter than the default, but long enough to report a failure within one slice.

Among 0.1, 0.5, 1 and 2 ms, a slice of 0.5 ms delivered failure notifications fastest.
"""

_MCL_CURRENT, _MCL_ONFAULT = 1, 4
_SYSCALLS = {"x86_64": 314, "aarch64": 274}
_ATTRIBUTES = struct.Struct("=IIQiIQQQ")
"""size, policy, flags, nice, priority, runtime, deadline, period"""


def run_promptly() -> bool:
    """Request a short time slice for this thread and those it starts later. Return whether it worked."""
    number = _SYSCALLS.get(platform.machine())
    if number is None or platform.system() != "Linux":
        return False
    try:
        nice = os.getpriority(os.PRIO_PROCESS, 0)
        attributes = _ATTRIBUTES.pack(_ATTRIBUTES.size, os.SCHED_OTHER, 0, nice, 0, SLICE_NS, 0, 0)
        if os.sched_getscheduler(0) != os.SCHED_OTHER:
            return False  # keep the policy that an operator chose
        return bool(ctypes.CDLL(None, use_errno=True).syscall(number, 0, attributes, 0) == 0)
    except (OSError, AttributeError):  # a sandbox forbids it
        return False


def stay_in_memory() -> bool:
    """Keep the pages of this process's current mappings in memory once accessed. Returns True on success.

    This needs ``ulimit -l unlimited``, as RDMA does, or CAP_IPC_LOCK. Later mappings are not locked, so the
    locked memory limit cannot make an allocation fail.
    """
    if platform.system() != "Linux":
        return False
    try:
        return bool(ctypes.CDLL(None, use_errno=True).mlockall(_MCL_CURRENT | _MCL_ONFAULT) == 0)
    except AttributeError:
        return False
