"""Decides which node stores the record of a job without replicas while its writer is lost. Does no I/O.

Each round appoints a writer, but without a replacement node no round forms. The stored record then serves as
a lease: any node of the attempt continues it once it has expired, and yields if another node writes it. The
*record* is the data of the job's report, and ``writer_takeover`` applies these rules.
"""

from __future__ import annotations

from procguard.report.record import LaunchRecord


def is_interrupted(own: LaunchRecord, now: float) -> bool:
    """Return whether training has paused, or its next step is overdue.

    As long as steps complete, all nodes are alive, and the stored record need not be read.
    """
    return own.pause is not None or now - (own.accounted_at or now) > 2 * own.step_s + 1.0


def is_same_attempt(own: LaunchRecord, stored: LaunchRecord) -> bool:
    return stored.attempt == own.attempt and stored.updated_at >= own.began_at


class WriterLease:
    """One node's view of the lease, which expires once the stored record is unchanged for ``expiry_s``."""

    def __init__(self, expiry_s: float) -> None:
        self._expiry_s = expiry_s
        self._seen_version: float | None = None
        self._own_version: float | None = None
        self._changed_at = 0.0

    def should_write(self, stored: LaunchRecord, now: float, *, awaits_round: bool = False) -> bool:
        """Return whether the launch is unfinished, and the lease has expired or belongs to this node.

        If this node still ``awaits_round``, a writer that was stopped has not ended the launch.
        """
        # ``updated_at`` only identifies a write here, because the nodes' clocks can differ.
        if stored.updated_at != self._seen_version:
            self._seen_version = stored.updated_at
            self._changed_at = now
        has_expired = now - self._changed_at >= self._expiry_s
        is_open = stored.outcome is None or (stored.outcome == "stopped" and awaits_round)
        return is_open and (has_expired or stored.updated_at == self._own_version)

    def wrote(self, record: LaunchRecord | None) -> None:
        """Remember this node's write, so that it keeps the lease.

        Pass None for a write as the appointed writer, whose role must end with its round.
        """
        self._own_version = record.updated_at if record else None
