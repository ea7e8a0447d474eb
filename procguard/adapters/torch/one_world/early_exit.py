"""Decides whether a loop that the script has left early trains further in the next process.

After early stopping, neither a restart nor the relaunch of an interrupted job may train again. But once the
script has run to its end, a new launch continues, as it must after a limit on the time of each launch.

A *launch* is one run of ``procguard-run``, with all of its restarts. ``EpochLoop`` saves which process has
left the loop. A file in the checkpoint directory records that the script has then run to its end.
"""

from __future__ import annotations

import atexit
import os
from contextlib import suppress

from procguard.client.script_exit import Ending, script_exit
from procguard.env import LAUNCH_DIRECTORY
from procguard.snapshots.finished import ENDED_FILE
from procguard.snapshots.storage.interface import Storage

BYTES_MAX = 32

Process = tuple[str, int]
"""A launch, which is empty without ``procguard-run``, and a process ID."""


def this_process() -> Process:
    return str(LAUNCH_DIRECTORY.read(os.environ) or ""), os.getpid()


def record_end_at_exit(storage: Storage, step: int) -> None:
    """Record that the script has run to its end. The launcher retracts that unless all ranks exit with 0."""
    owner = this_process()

    def record() -> None:
        # A forked child inherits this exit handler.
        if this_process() == owner and script_exit.ending() is not Ending.FAILURE:
            with suppress(OSError):
                if storage.names():  # a script may delete its checkpoint directory
                    storage.put(ENDED_FILE, str(step).encode())

    launch, _ = owner
    if launch:
        atexit.register(record)


def was_interrupted(left_by: Process, storage: Storage, step: int) -> bool:
    """Return whether the rest of the script has yet to run, after a process has left the loop at ``step``."""
    launch, pid = left_by
    own_launch, own_pid = this_process()
    if not (launch and own_launch):  # without ``procguard-run``, a restart cannot be told from a new launch
        return False
    if launch == own_launch:
        # Another process in the same launch is a restart. The same process has begun another loop on purpose.
        return pid != own_pid
    try:
        return storage.read(ENDED_FILE, BYTES_MAX) != str(step).encode()
    except FileNotFoundError:
        return True
