"""What a process reports to its local supervisor, which is ``procguard-run`` or a guard.

A report is a JSON object in an ``sd_notify`` datagram. Earlier releases write it to a named pipe.
"""

from __future__ import annotations

import msgspec

from procguard.system.progress import Signal

VARIABLE, PIPE_VARIABLE = "PROCGUARD_PROGRESS", "PROCGUARD_STEPS"
"""Environment variables with the paths of the supervisor's socket and pipe. A guard has no pipe."""
PREFIX = "X_PROCGUARD_PROGRESS="


class Report(msgspec.Struct, frozen=True, omit_defaults=True):
    """A progress report. Each one holds the trainer's whole state, so a lost report needs no resending.

    Attributes:
        step: the step that has just completed.
        progress: the program has called ``report_progress()`` without a step.
        paused: 1 if the process has suspended the progress timeout.
        waiting: 1 if the process is waiting for a peer.
        is_healing: a Manager of the process is in a state transfer (``Phase.HEAL``).
        is_state: the report only updates what the process is doing, and does not count as progress.
        manager: the Manager's restart timeout in seconds (0 disables it), or None without a Manager. If the
            peers have continued without this replica, it is restarted after this long without progress. A
            process with a Manager reports each step and each wait for peers.
        is_done: the process's last Manager has shut down.
        collectives: set by the worker hook. True if the process has made progress in its collectives, and
            False if it no longer has a process group.
        is_left_behind: the other replicas have continued without this one. Set by the listener, which is the
            monitor process next to the trainer.
    """

    pid: int
    step: int | None = None
    progress: int = 0
    paused: int = 0
    waiting: int = 0
    is_healing: bool = False
    is_state: bool = False
    manager: float | None = None
    is_done: bool = False
    collectives: bool | None = None
    is_left_behind: bool = False

    @property
    def state(self) -> Signal | None:
        """What the sender's rank is doing, as a ``Watchdog`` event, or None if the report does not say."""
        if self.collectives is not None or self.is_left_behind:
            return None
        if self.paused or self.waiting:
            return Signal.PAUSE if self.paused else Signal.WAIT
        return Signal.LEAVE if self.manager is None else Signal.RESUME


def parse(text: bytes | str) -> Report | None:
    """Parse a report. Return None for anything else."""
    try:
        return msgspec.json.decode(text, type=Report)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return None
