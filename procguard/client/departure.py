"""Determines why a trainer leaves its job, and records that in a file for ``procguard-run --replicas``.

That command (the *launcher*) uses the file to report the reason later, in case the trainer could not reach
the lighthouse. The launcher runs one *agent* per replica group, which starts and stops the group's trainers.
Each start of the trainers is an *attempt*.
"""

from __future__ import annotations

import atexit
import os
import sys
from contextlib import suppress
from pathlib import Path

import msgspec

from procguard.client import uncaught
from procguard.wire.messages import LeaveReason, Provenance, StopScope
from procguard.wire.outcome_messages import Departure

INTERRUPTION_SUFFIX = ".interruption"
"""The suffix of the file in which the agent records why it sent a signal."""
_STOPS = {StopScope.GROUP: LeaveReason.STOPPED, StopScope.JOB: LeaveReason.JOB_STOPPED}


def stop_reason(scope: StopScope) -> LeaveReason:
    return _STOPS.get(scope, LeaveReason.STOPPED)


def leave_reason(finished: bool | None, agreed_stop: StopScope) -> LeaveReason:
    """Return why the script has called ``shutdown``.

    Args:
        finished: whether training is complete, according to the script. If None, the reason is inferred. A
            pending exception then counts, because a script may call ``shutdown`` from a ``finally`` block.
        agreed_stop: whether a graceful stop was agreed for this replica group, for the job, or not at all.
    """
    if finished is not None:
        return LeaveReason.FINISHED if finished else stop_reason(agreed_stop)
    error = sys.exc_info()[1]
    if uncaught.has_crashed() or not (error is None or isinstance(error, SystemExit)):
        return LeaveReason.FAILED
    if agreed_stop:
        return stop_reason(agreed_stop)
    return LeaveReason.FAILED if error is not None and error.code else LeaveReason.FINISHED


def read_departure(path: Path) -> Departure | None:
    """Return the departure that a trainer has recorded, if any."""
    with suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode(path.read_bytes(), type=Departure)
    return None


class DepartureFile:
    """The file in which one trainer records why it left. Does nothing without a path.

    Attributes:
        provenance: the details that the launcher gave this trainer, such as its group and attempt.
            ``exited_attempt`` is filled in if an earlier attempt exited normally.
    """

    def __init__(self, path: Path | None, provenance: Provenance | None) -> None:
        self.provenance = provenance
        self._path = path if provenance and provenance.group else None
        self._pid = os.getpid()
        self._is_stopping = False
        if self._path is None or provenance is None:
            return
        self._exit_path = self._path.with_suffix(".exited")
        with suppress(OSError):
            self._path.unlink(missing_ok=True)
            self.provenance = provenance._replace(exited_attempt=self._exit_path.read_text(encoding="utf-8"))
        atexit.register(self._note_exit, provenance.attempt)

    def state(self, reason: LeaveReason, step: int) -> LeaveReason:
        """Record why this replica leaves, and return that reason.

        A script cannot tell whether a signal came from its agent or from a scheduler. The agent therefore
        records why it sent a signal. The agent's reason is used if it is ``FAILED``, or if ``reason`` is
        ``FINISHED``. The agent's reason is never used if the previous call of this method recorded a stop.
        """
        if self._path is None or self.provenance is None:
            return reason
        if not self._is_stopping:
            with suppress(OSError, KeyError):
                signaled = LeaveReason[
                    self._path.with_suffix(INTERRUPTION_SUFFIX).read_text(encoding="utf-8")
                ]
                reason = (
                    signaled if signaled is LeaveReason.FAILED or reason is LeaveReason.FINISHED else reason
                )
        self._is_stopping = reason in _STOPS.values()
        departure = Departure(self.provenance.group, reason, step, self.provenance.attempt)
        self._write(self._path, msgspec.json.encode(departure))
        return reason

    def record_peer_finished(self, step: int) -> None:
        """Record that a peer has finished the job, because older lighthouses do not notify the launcher."""
        if self._path is not None:
            self._write(self._path, msgspec.json.encode(Departure("peer", LeaveReason.FINISHED, step, "", 0)))
            self._path = None

    def _note_exit(self, attempt: str) -> None:
        if os.getpid() == self._pid and not uncaught.has_crashed():
            self._write(self._exit_path, attempt.encode())

    def _write(self, path: Path, content: bytes) -> None:
        with suppress(OSError):  # tolerable, because the lighthouse also receives the reason
            partial = path.with_suffix(f".{self._pid}")
            partial.write_bytes(content)
            partial.replace(path)
