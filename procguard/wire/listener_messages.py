"""Messages between a trainer and its listener process.

Both run on one machine and in one version. Their messages are checked all the same: a trainer may die while
it writes one.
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
    """Trainer: I am about to join as this. Should I die before I can say more, report that."""

    hello: Hello


class Joined(NamedTuple):
    """Trainer: beat for this incarnation (``hello.claim``), and pass on the notices after ``seq``."""

    hello: Hello
    notice_port: UInt63
    seq: UInt63
    settings: Settings
    serve_at: Text
    """The address at which to serve the ranks of our replica group; empty: there is nothing to serve."""


class InQuorum(NamedTuple):
    """Trainer: this is the last quorum I was in, should a restarted lighthouse ask."""

    epoch: UInt63
    quorum: QuorumClaim


class UncaughtError(NamedTuple):
    """Trainer: an uncaught exception is about to end me."""

    text: Text
    exit_code: UInt63 | None = None
    """If given, other threads delay the exit, so report the failure now."""


class Stop(NamedTuple):
    """Trainer: I have left, or another watches me now; go."""


class Ready(NamedTuple):
    """Listener: subscribed, beating, and nothing is missed from here on."""


class PeerNotices(NamedTuple):
    """Listener: these members are over, says the lighthouse of this epoch."""

    epoch: UInt63
    notices: tuple[Notice, ...]


class IncarnationOver(NamedTuple):
    """Listener: your own incarnation is over, says the lighthouse of this epoch."""

    epoch: UInt63
    incarnation: Incarnation
    cause: Cause


class ExcludedFromQuorum(NamedTuple):
    """Listener: the others do not wait for you any longer; this is the quorum that they go on to."""

    quorum_id: QuorumId


class RegroupPublished(NamedTuple):
    """Listener: a standing quorum is over, or will be."""

    regroup: Regroup


class LighthouseHeard(NamedTuple):
    """Listener: all that the lighthouse had published at that time has been passed on."""

    at: Seconds
    """Of the monotonic clock, which all processes of a machine share."""


class LighthouseAway(NamedTuple):
    """Listener: the lighthouse is silent, or is back."""

    is_away: bool


class LogLine(NamedTuple):
    """Listener: a line for the trainer's log; it has no output of its own."""

    level: UInt63
    text: Text


FromTrainer = Joining | Joined | InQuorum | UncaughtError | Stop | Diagnosis
FromListener = (
    Ready
    | PeerNotices
    | IncarnationOver
    | ExcludedFromQuorum
    | RegroupPublished
    | LighthouseHeard
    | LighthouseAway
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
        4: Stop,
        5: Joining,
        7: Diagnosis,
        32: Ready,
        33: PeerNotices,
        34: IncarnationOver,
        35: ExcludedFromQuorum,
        36: LogLine,
        37: RegroupPublished,
        38: LighthouseHeard,
        39: LighthouseAway,
        40: Diagnose,
        41: Abort,
    },
)
