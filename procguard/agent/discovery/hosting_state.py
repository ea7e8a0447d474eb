"""The bookkeeping of ``Hosting``, which decides which launcher hosts the lighthouse. Does no I/O.

The launcher that hosts it, the *holder*, renews its lease by writing a numbered record to the checkpoint
directory every second. The others read these records, and send requests to its lighthouse. If both records
and answers stop, one of them takes over. All times are from this launcher's own monotonic clock.

These classes mostly hold data. ``Hosting``, in ``hosting``, sets their fields and makes the decisions.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf

from procguard.env import Address
from procguard.wire.lease_record import LeaseRecord
from procguard.wire.node_list_messages import NodeListAnswer


class LeaseStorage:
    """Tracks the one pending read or write of the lease, and the storage's errors.

    Errors that are at most ``outage_gap_s`` apart count as one outage.
    """

    def __init__(self, directory: str, now: float, *, outage_gap_s: float) -> None:
        self.directory = directory
        self.has_read = False
        self.next_access_at = now
        self.access_began_at: float | None = None
        self.writing: LeaseRecord | None = None
        """The record that the pending access appends, or None for a read."""

        self.failing_since = inf
        """The first failure to write a record, or to read any, since the holder last changed."""
        self.last_error = ""
        self.last_error_at = -inf
        self.outage_began_at = inf
        """Lets the job's report state for how long the storage has delayed a lighthouse's start."""
        self._outage_gap_s = outage_gap_s

    @property
    def is_busy(self) -> bool:
        return self.access_began_at is not None

    def begin_access(self, record: LeaseRecord | None, interval_s: float, now: float) -> None:
        self.access_began_at = now
        self.writing = record
        self.next_access_at = now + interval_s

    def end_access(self) -> None:
        self.access_began_at = None
        self.writing = None

    def note_error(self, problem: str, now: float) -> None:
        began_at = now if self.access_began_at is None else self.access_began_at
        if began_at - self.last_error_at > self._outage_gap_s:
            self.outage_began_at = began_at
        self.last_error = f"cannot use the lease in {self.directory}: {problem}"
        self.last_error_at = now


class LastSeen:
    """When this launcher last had evidence that the holder is alive."""

    def __init__(self, now: float) -> None:
        self.record_at = now
        """When the newest record was first read."""
        self.answer_at = now
        """The last answer of the lighthouse that this node uses, whose launcher may have no lease yet."""
        self.number_at_answer = 0
        """The number of the newest record at ``answer_at``."""
        self.first_answer_at = -inf
        """The first answer since that lighthouse's launcher changed."""
        self.holder_answer_at = -inf
        """The last answer of the lighthouse that the newest record names."""
        self.other_holder_at = now
        """The last record or answer of a holder other than this launcher."""

    def skip(self, suspended_s: float) -> None:
        """Discount the time for which this process was suspended, and so could receive nothing."""
        self.record_at += suspended_s
        self.answer_at += suspended_s
        self.holder_answer_at += suspended_s
        self.other_holder_at += suspended_s


@dataclass(kw_only=True)
class OwnLighthouse:
    """The lighthouse that this launcher hosts, has hosted, or is about to start."""

    address: Address | None
    earliest_start_at: float
    """After a late renewal, another launcher may hold the lease too, so a start waits until that lapses."""
    needs_start: bool = False
    started_after_epoch: int = 0
    valid_until: float | None = None
    """When this launcher's lease lapses, if it has one that needs renewal."""
    predecessor: str = ""
    """The holder that this launcher has replaced."""

    def has_lapsed(self, now: float) -> bool:
        return self.valid_until is not None and now > self.valid_until

    def may_start(self, now: float, *, lease_left_s_min: float) -> bool:
        """Return whether enough of the lease is left for a start. A job's only node needs no renewals."""
        return self.valid_until is None or self.earliest_start_at <= now < self.valid_until - lease_left_s_min

    def is_from_latest_start(self, answer: NodeListAnswer) -> bool:
        """Return False for a late answer of the process that the latest start has replaced."""
        return answer.epoch > self.started_after_epoch


@dataclass(kw_only=True)
class JoinWait:
    """Since when this launcher has been waiting to join, and what is in its way."""

    since: float
    log_at: float
    conflict: str = ""
    """Describes the other job or node that has this launcher's address, directory or node rank."""
    conflict_since: float = inf
    was_taken_for_other_job: bool = False
    """Whether the lighthouse has rejected this launcher as another job's. A later join logs a warning."""


class PendingLogs:
    """The lines that the launcher has yet to print."""

    def __init__(self) -> None:
        self._lines: list[str] = []
        self._seen: set[str] = set()

    def add(self, text: str) -> None:
        self._lines.append(text)

    def add_once(self, text: str) -> None:
        if text not in self._seen:
            self._seen.add(text)
            self._lines.append(text)

    def take(self) -> list[str]:
        lines = self._lines
        self._lines = []
        return lines
