"""Messages between a trainer and its listener, the process that monitors it and sends its heartbeats.

Both run on the same machine and the same version. Messages are still validated, because a trainer may crash
while writing one. An ``epoch`` is the lighthouse's generation number, which increases with every start. An
*incarnation* of a replica lasts from when it joins until it fails or leaves.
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
    """From the trainer: it is about to join with this Hello, so a crash from now on must be reported."""

    hello: Hello


class Joined(NamedTuple):
    """From the trainer: send heartbeats for its new incarnation, and forward notifications after ``seq``."""

    hello: Hello
    notice_port: UInt63
    seq: UInt63
    settings: Settings
    serve_at: Text
    """The address at which to open the server that the replica group's ranks connect to. Empty for none."""


class InQuorum(NamedTuple):
    """From the trainer: its last quorum, which the listener reports to a restarted lighthouse."""

    epoch: UInt63
    quorum: QuorumClaim


class UncaughtError(NamedTuple):
    """From the trainer: it is about to exit with an uncaught exception."""

    text: Text
    exit_code: UInt63 | None = None
    """The exit code, set only if other threads delay the exit. The listener then reports the exit early."""


class StopListener(NamedTuple):
    """From the trainer: exit, because the trainer has left the job or has replaced this listener."""


class Ready(NamedTuple):
    """From the listener: it has subscribed and is sending heartbeats. It will miss no later notification."""


class PeerNotices(NamedTuple):
    """From the listener: the lighthouse of this epoch reports that these members have failed or left."""

    epoch: UInt63
    notices: tuple[Notice, ...]


class IncarnationEnded(NamedTuple):
    """From the listener: the lighthouse of this epoch has ended the trainer's own incarnation."""

    epoch: UInt63
    incarnation: Incarnation
    cause: Cause


class ExcludedFromQuorum(NamedTuple):
    """From the listener: the other replicas continue in this quorum without the trainer."""

    quorum_id: QuorumId


class RegroupPublished(NamedTuple):
    """From the listener: a standing quorum (one that is reused across steps) has ended or is due to end."""

    regroup: Regroup


class LighthouseContact(NamedTuple):
    """From the listener: it has forwarded everything that the lighthouse had published by ``at``."""

    at: Seconds
    """Monotonic time, which all processes on a machine share."""


class LighthouseUnavailable(NamedTuple):
    """From the listener: the lighthouse has become unreachable or reachable again."""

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
    | RegroupPublished
    | LighthouseContact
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
        37: RegroupPublished,
        38: LighthouseContact,
        39: LighthouseUnavailable,
        40: Diagnose,
        41: Abort,
    },
)
