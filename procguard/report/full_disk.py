"""A sign of life that needs no space: a launcher that cannot store its record locks its directory."""

from __future__ import annotations

import fcntl
import os
from contextlib import ExitStack, suppress
from pathlib import Path

from procguard.report.store import REPORT_DIRECTORY
from procguard.snapshots.owners import running_sessions
from procguard.system.files import is_disk_full, opened


def hold_lock(directory: Path, stack: ExitStack) -> None:
    with suppress(OSError):
        descriptor = stack.enter_context(opened(directory / REPORT_DIRECTORY, os.O_RDONLY))
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)


def runs_on_full_disk(directory: Path) -> bool:
    with suppress(OSError), opened(directory / REPORT_DIRECTORY, os.O_RDONLY) as descriptor:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    # NFS shows a directory's lock only on its own host, but the workers' locks on all.
    with suppress(OSError):
        return is_disk_full(directory) and bool(running_sessions(directory))
    return False
