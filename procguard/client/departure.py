"""Determines why a trainer is leaving its job, and records the reason in a file.

The launcher (``procguard-run --replicas``) forwards the reason to the lighthouse (the quorum server), in case
the trainer's own message did not arrive. The launcher runs one *agent* per replica group, which starts and
stops the group's trainers. Each start or restart of a group is an *attempt*.
"""

from __future__ import annotations

import atexit
import os
import sys
from contextlib import suppress
from pathlib import Path

import msgspec

from procguard.client import uncaught
from procguard.system.decoding import resolved
from procguard.wire.messages import LeaveReason, Provenance, StopScope
from procguard.wire.outcome_messages import Departure

INTERRUPTION_SUFFIX = ".interruption"
"""The suffix of the file in which the agent explains why it is sending the trainers a signal."""
_ROLE_SUFFIXES = {True: ".main", False: ".other"}
"""The suffix of a second copy of the departure file, by the value of ``is_main``.

The *main process* saves the final model. Its role needs a separate file, because all ranks of a group
overwrite the same departure file.
"""
_STOP_REASONS = {StopScope.GROUP: LeaveReason.STOPPED, StopScope.JOB: LeaveReason.JOB_STOPPED}


def stop_reason(scope: StopScope) -> LeaveReason:
    return _STOP_REASONS.get(scope, LeaveReason.STOPPED)


def leave_reason(finished: bool | None, agreed_stop: StopScope) -> LeaveReason:
    """Return why the training script called ``Manager.shutdown``.

    Args:
        finished: whether the script says that training is complete. If None, an exception in flight indicates
            a failure, since scripts often call ``shutdown`` from a ``finally`` block.
        agreed_stop: the scope of the graceful stop in progress: none, this replica group, or the whole job.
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
    """Return the departure that a trainer has recorded, or None. The launcher calls this."""
    with suppress(OSError, msgspec.DecodeError):
        departure = msgspec.json.decode(path.read_bytes(), type=resolved(Departure))
        for is_main, suffix in _ROLE_SUFFIXES.items():
            with suppress(OSError):
                # A copy with other contents belongs to another departure, such as that of an earlier attempt.
                if path.with_suffix(suffix).read_bytes() == _encode(departure):
                    return departure._replace(is_main=is_main)
        return departure
    return None


def _encode(departure: Departure) -> bytes:
    """Encode a departure without ``is_main``, because earlier launchers reject a file with more fields."""
    return msgspec.json.encode(departure[: Departure._fields.index("is_main")])


class DepartureFile:
    """The file in which one trainer records why it left. Nothing is written if ``path`` is None.

    Attributes:
        provenance: launch metadata, such as this trainer's replica group and attempt. The constructor fills
            in ``exited_attempt``, the last attempt that exited cleanly. The lighthouse uses that field to
            distinguish a clean exit from a crash.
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
        atexit.register(self._record_clean_exit, provenance.attempt)

    def record(
        self, reason: LeaveReason, step: int, is_main: bool | None = None
    ) -> tuple[LeaveReason, bool | None]:
        """Record why this trainer is leaving, and return ``reason`` and ``is_main`` as they were recorded.

        ``is_main`` counts only after training has finished, and only under a launcher, because nothing else
        would report the main process's exit code.

        A trainer cannot tell whether a signal came from its agent or from a scheduler, so the agent writes
        its reason to a file before sending a signal. The agent's reason overrides ``reason`` in two cases:

        - The agent wrote ``FAILED``, which means that it is stopping the group after a failure.
        - The script reports ``FINISHED``, although the agent interrupted it.

        A trainer that stops gracefully calls this method twice: after its last step, and when it leaves. The
        stop is already complete by the second call, so that call ignores the agent's reason.
        """
        if self._path is None or self.provenance is None:
            return reason, None
        if not self._is_stopping:
            with suppress(OSError, KeyError):
                signaled = LeaveReason[
                    self._path.with_suffix(INTERRUPTION_SUFFIX).read_text(encoding="utf-8")
                ]
                if signaled is LeaveReason.FAILED or reason is LeaveReason.FINISHED:
                    reason = signaled
        self._is_stopping = reason in _STOP_REASONS.values()
        is_main = is_main if reason is LeaveReason.FINISHED else None
        content = _encode(Departure(self.provenance.group, reason, step, self.provenance.attempt))
        if is_main is not None:
            self._write(self._path.with_suffix(_ROLE_SUFFIXES[is_main]), content)
        self._write(self._path, content)
        return reason, is_main

    def record_peer_finished(self, step: int) -> None:
        """Tell the launcher that a peer has finished the job. Older lighthouses do not report this event."""
        if self._path is not None:
            # Clearing the path afterward keeps this trainer's own departure from overwriting the record.
            self._write(self._path, _encode(Departure("peer", LeaveReason.FINISHED, step, exit_code=0)))
            self._path = None

    def _record_clean_exit(self, attempt: str) -> None:
        if os.getpid() == self._pid and not uncaught.has_crashed():
            self._write(self._exit_path, attempt.encode())

    def _write(self, path: Path, content: bytes) -> None:
        with suppress(OSError):  # best effort: the trainer also sends its reason to the lighthouse
            partial = path.with_suffix(f".{self._pid}")
            partial.write_bytes(content)
            partial.replace(path)
