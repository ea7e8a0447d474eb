"""Messages between a trainer and its listener.

The *listener* is a helper process that sends the trainer's heartbeats to the lighthouse (the quorum server),
and forwards the lighthouse's failure notifications. The *link* is the socket between the two. Messages are
validated even though both sides run the same release, because a trainer may crash in the middle of a write.

An *epoch* identifies one start of the lighthouse. An *incarnation* of a replica lasts from when it joins the
job until it fails or leaves.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.wire.codec import Codec
from procguard.wire.diagnosis_messages import Abort, Diagnose, Diagnosis
from procguard.wire.messages import (
    Cause,
    Hello,
    Incarnation,
    Notice,
    QuorumClaim,
    QuorumId,
    Regroup,
    Seconds,
    Settings,
    Text,
    UInt63,
)

LINK_VERSION = 1


class Joining(NamedTuple):
    """From the trainer: it is about to join the job. From now on, the listener must report a crash."""

    hello: Hello


class Joined(NamedTuple):
    """From the trainer: it has joined the job, so the listener must start sending heartbeats."""

    hello: Hello
    notice_port: UInt63
    seq: UInt63
    """The listener forwards the notifications that follow this sequence number."""
    settings: Settings
    serve_at: Text
    """The host on which the listener starts the *group server*, or empty if it starts none.

    That server merges the quorum requests and commit votes of the replica's ranks.
    """


class InQuorum(NamedTuple):
    """From the trainer: its last quorum, which the listener reports to a restarted lighthouse."""

    epoch: UInt63
    quorum: QuorumClaim


class UncaughtError(NamedTuple):
    """From the trainer: it is about to exit with an uncaught exception."""

    text: Text
    exit_code: UInt63 | None = None
    """The expected exit code, given only if other threads delay the exit.

    The listener then reports the crash without waiting for the exit.
    """


class StopListener(NamedTuple):
    """From the trainer: the listener must exit, because it was replaced or the trainer has left the job."""


class Ready(NamedTuple):
    """From the listener: it is sending heartbeats and has subscribed to failure notifications.

    It will miss no later notification.
    """


class PeerNotices(NamedTuple):
    """From the listener: other replicas have failed or left."""

    epoch: UInt63
    notices: tuple[Notice, ...]


class IncarnationEnded(NamedTuple):
    """From the listener: the lighthouse has removed the trainer's own replica from the job."""

    epoch: UInt63
    incarnation: Incarnation
    cause: Cause


class ExcludedFromQuorum(NamedTuple):
    """From the listener: the quorum ``quorum_id`` does not include the trainer's replica."""

    quorum_id: QuorumId


class NewQuorumRequired(NamedTuple):
    """From the listener: the trainer must request a new quorum (*regroup*), now or at a given step."""

    regroup: Regroup


class NotificationsUpToDate(NamedTuple):
    """From the listener: all notifications published before ``at`` have been forwarded."""

    at: Seconds
    """A ``time.monotonic()`` value, which is comparable between processes on one machine."""


class LighthouseUnavailable(NamedTuple):
    """From the listener: the lighthouse has become unreachable (``is_away``), or is reachable again."""

    is_away: bool


class LogLine(NamedTuple):
    """From the listener: a line for the trainer's log, since the listener has no output of its own."""

    level: UInt63
    text: Text


FromTrainer = Joining | Joined | InQuorum | UncaughtError | StopListener | Diagnosis
FromListener = (
    Ready
    | PeerNotices
    | IncarnationEnded
    | ExcludedFromQuorum
    | NewQuorumRequired
    | NotificationsUpToDate
    | LighthouseUnavailable
    | LogLine
    | Diagnose
    | Abort
)
LinkMessage = FromTrainer | FromListener

LINK: Codec[LinkMessage] = Codec(
    LINK_VERSION,
    {
        1: Joined,
        2: InQuorum,
        3: UncaughtError,
        4: StopListener,
        5: Joining,
        7: Diagnosis,
        32: Ready,
        33: PeerNotices,
        34: IncarnationEnded,
        35: ExcludedFromQuorum,
        36: LogLine,
        37: NewQuorumRequired,
        38: NotificationsUpToDate,
        39: LighthouseUnavailable,
        40: Diagnose,
        41: Abort,
    },
)
