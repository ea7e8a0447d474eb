"""The progress reports that a training process sends to its local supervisor, for hang detection.

The supervisor is ``procguard-run`` or a guard (ProcGuard's general process supervisor). A report is a JSON
object in an ``sd_notify`` datagram. Earlier releases write it to a named pipe.
"""

from __future__ import annotations

import msgspec

from procguard.system.progress import Signal

VARIABLE = "PROCGUARD_PROGRESS"
PIPE_VARIABLE = "PROCGUARD_STEPS"
"""Environment variables with the paths of the supervisor's socket and pipe. A guard has no pipe."""
PREFIX = "X_PROCGUARD_PROGRESS="


class Report(msgspec.Struct, frozen=True, omit_defaults=True):
    """A progress report. The trainer's own reports hold its full status, so lost ones need not be resent.

    A process with a ``Manager`` reports each step and each wait for peers. The JSON keys must stay compatible
    with earlier releases.

    Attributes:
        step: the step that has just completed.
        progress: 1 if the script called ``report_progress()`` without a step number.
        paused: 1 if the process has suspended the progress timeout.
        waiting: 1 if the process is waiting for a peer.
        is_healing: the process is sending model and optimizer data to a peer, or loading such data.
        is_state: the report was sent because ``paused`` or ``waiting`` may have changed, and does not count
            as progress.
        restart_timeout_s: if the other replicas continue without the sender, the sender is restarted after
            this long without progress. 0 disables the restart. None if the process has no ``Manager``.
        is_done: every ``Manager`` in the process has shut down.
        collectives: announces one of two events. True means that the process has run new collectives, which
            counts as progress. False means that the process no longer has a process group.
        is_left_behind: the other replicas have continued without the sender's replica. Reported by the
            trainer's monitor process.
        hang_timeout_s: the sender resumes from snapshots, and asks to be restarted if all ranks stand still
            for this long. 0 if it does not.
        is_resuming: the sender is paused only because it is loading its state.
    """

    pid: int
    step: int | None = None
    progress: int = 0
    paused: int = 0
    waiting: int = 0
    is_healing: bool = False
    is_state: bool = False
    restart_timeout_s: float | None = msgspec.field(default=None, name="manager")
    is_done: bool = False
    collectives: bool | None = None
    is_left_behind: bool = False
    hang_timeout_s: float = 0.0
    is_resuming: bool = False

    @property
    def state(self) -> Signal | None:
        """The rank's activity as an input for the progress ``Watchdog``, or None if it is not reported."""
        # These reports do not come from the trainer's ``Reporter``, so they do not know whether it waits.
        if self.collectives is not None or self.is_left_behind:
            return None
        if self.paused or self.waiting:
            return Signal.PAUSE if self.paused else Signal.WAIT
        # Without a Manager, a rank reports no waits. ``LEAVE`` omits it from the check of whether all ranks
        # wait.
        return Signal.LEAVE if self.restart_timeout_s is None else Signal.RESUME


_decode_report = msgspec.json.Decoder(Report).decode


def parse(text: bytes | str) -> Report | None:
    """Parse a report, or return None if ``text`` is not a valid one."""
    try:
        return _decode_report(text)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return None
