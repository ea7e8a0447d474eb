"""The host memory of a job, including shared memory that no process has mapped."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import psutil


def shared_mib() -> float:
    """Return the whole machine's shared memory, which holds ProcGuard's and DLRover's copies of the state."""
    return float(psutil.virtual_memory().shared) / 2**20


def private_mib(processes: Iterable[psutil.Process]) -> float:
    """Return the processes' anonymous memory, in which a page that forks share counts once."""
    total_kib = 0
    for process in processes:
        with suppress(FileNotFoundError, ProcessLookupError):
            lines = Path(f"/proc/{process.pid}/smaps_rollup").read_text("ascii").splitlines()
            total_kib += sum(int(line.split()[1]) for line in lines if line.startswith("Pss_Anon:"))
    return total_kib / 1024
