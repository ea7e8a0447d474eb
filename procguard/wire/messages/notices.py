"""The notifications that the lighthouse publishes when a member has failed or left.

A *member* is a replica of the job. Each of its ranks has a *listener*, a helper that subscribes to the
notifications. Published messages can be lost, so they are numbered, and a listener that finds a gap sends
``Resync``. The reply also renews the rank's *lease*: the time for which it may keep reusing its quorum.

An ``epoch`` identifies one start of the lighthouse.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.wire.messages.fields import (
    Incarnation,
    Name,
    Seconds,
    Token,
    UInt63,
    optional_fields,
)
from procguard.wire.messages.membership import (
    Cause,
    CauseKind,
    LeaveReason,
)
from procguard.wire.messages.quorum import (
    Regroup,
)


@optional_fields("asked_at")
class Resync(NamedTuple):
    """From a listener: requests any ``NoticeBatch`` after ``seq`` that it may have missed."""

    token: Token
    epoch: UInt63
    seq: UInt63
    asked_at: Seconds = 0.0
    """The send time on the listener's clock, echoed in ``NoticeBatch``. 0 if no echo is needed."""


class Notice(NamedTuple):
    """A notification that a member has failed or left."""

    replica_id: Name
    incarnation: Incarnation
    cause: Cause
    step: UInt63
    """The member's last known step. The value is exact if the member left instead of failing."""

    @property
    def left(self) -> bool:
        return self.cause.kind is CauseKind.LEFT

    @property
    def left_in_good_order(self) -> bool:
        """Whether the member left voluntarily between two steps.

        An exit by a signal does not count, because it can happen during a collective.
        """
        return self.left and self.cause.signal is None

    @property
    def has_finished(self) -> bool:
        """Whether the member left because its training was complete."""
        if self.cause.leave_reason is not LeaveReason.UNSTATED:
            return self.cause.leave_reason is LeaveReason.FINISHED
        # An earlier lighthouse sends no reason, but gives every other departure a text.
        return self.left_in_good_order and not self.cause.text

    def __str__(self) -> str:
        return f"{self.replica_id}: {self.cause}, step {self.step}"


@optional_fields("regroup", "asked_at")
class NoticeBatch(NamedTuple):
    """Notifications that are published together. ``seq`` counts a job's batches within one epoch."""

    epoch: UInt63
    seq: UInt63
    notices: tuple[Notice, ...]
    regroup: Regroup | None = None
    """The job's latest ``Regroup``, if the listener has not received it yet."""
    asked_at: Seconds = 0.0
    """If this batch is the reply to a ``Resync``, the time at which the listener sent that request.

    The listener counts its renewed lease from this time, so that a delayed reply cannot lengthen the lease.
    """


class Beacon(NamedTuple):
    """Announces the latest ``NoticeBatch.seq`` twice per second, so that listeners detect lost batches."""

    epoch: UInt63
    seq: UInt63


def notice_topic(job_id: str) -> bytes:
    """Return a job's ZeroMQ topic. The terminator keeps ``train`` from prefix-matching ``train2``."""
    return job_id.encode() + b"\0"


def listener_topic(nonce: bytes) -> bytes:
    """Return a listener's private topic. It cannot match a job's topic, because job IDs are never empty."""
    return b"\0" + nonce
