"""Raises a server's open file limit, and restores the original limit for its children."""

from __future__ import annotations

import os
import resource
from contextlib import suppress

_original_limit: list[int] = []
"""Holds the original soft limit once ``raise_limit`` has changed it."""


def raise_limit(wanted: int) -> int:
    """Raise the soft limit to ``wanted``, but not above the hard limit, and return the resulting limit.

    Never lowers the limit.

    Programs that use ``select`` break above 1,024 descriptors, so call ``restore_limit`` for each child.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return wanted
    wanted = wanted if hard == resource.RLIM_INFINITY else min(hard, wanted)
    if soft < wanted:
        with suppress(ValueError, OSError):  # macOS reports some finite limits as unlimited
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            if not _original_limit:
                _original_limit.append(soft)
            return wanted
    return soft


def extend_limit(count: int) -> None:
    """Allow ``count`` more open files than now, as far as the hard limit permits."""
    raise_limit(resource.getrlimit(resource.RLIMIT_NOFILE)[0] + count)


def count_open(fd: int) -> int:
    """Estimate the number of open files from the lowest free descriptor number.

    ``fd`` can be any open descriptor. Raises ``OSError`` if no descriptor is free.
    """
    free = os.dup(fd)
    os.close(free)
    return free


def restore_limit(pid: int) -> None:
    """Give a newly started child the limit that this process had originally."""
    if _original_limit:
        with suppress(OSError):  # the child has exited, or changed its user ID
            _, hard = resource.prlimit(pid, resource.RLIMIT_NOFILE)
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (_original_limit[0], hard))
