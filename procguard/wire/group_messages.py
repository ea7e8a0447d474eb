"""Messages between the ranks of a replica group and its group server.

The *group server* runs alongside rank 0. It merges the ranks' quorum requests into one request to the
lighthouse (the quorum server), and their commit votes into one decision.

A *round* is one attempt at a training step, in which each rank sends one request and one vote. All ranks go
through the same rounds, so a restarted group server needs only the latest decisions. An *incarnation*
identifies one membership of the group, and increases each time the group rejoins the job. An *epoch*
identifies one start of the lighthouse.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.wire.codec import Codec
from procguard.wire.messages import (
    Incarnation,
    Participant,
    Quorum,
    QuorumId,
    QuorumWaiting,
    Seconds,
    StopScope,
    Text,
    UInt63,
)

GROUP_VERSION = 1


class CommitDecision(NamedTuple):
    """From the server: whether all ranks commit this round's step."""

    incarnation: Incarnation
    round: UInt63
    commits: bool


class StandingId(NamedTuple):
    """Identifies a standing quorum, which is a quorum that is reused across steps."""

    quorum_id: QuorumId
    formation: UInt63
    """Distinguishes successive standing quorums that have the same ``quorum_id``."""


class RankRequest(NamedTuple):
    """From a rank: its part of the group's quorum request."""

    group_rank: UInt63
    ttl_s: Seconds
    epoch: UInt63
    """The highest epoch that this rank has seen."""
    participant: Participant
    last: CommitDecision | None
    """The last commit decision that the rank received. A restarted group server recovers it from here."""
    cached_quorum: StandingId | None
    """The ID of the quorum that the rank can reuse for this step, or None if it needs a new quorum."""
    reused_round: UInt63 = 0
    """The round of the last ``GroupReusesQuorum`` that the rank received, for a restarted group server."""


class Vote(NamedTuple):
    """From a rank: whether it can commit this round's step."""

    group_rank: UInt63
    incarnation: Incarnation
    round: UInt63
    commits: bool
    reused_round: UInt63 = 0
    """As in ``RankRequest``."""


class GroupFormed(NamedTuple):
    """From the server: the quorum for this round."""

    epoch: UInt63
    round: UInt63
    quorum: Quorum


class GroupReusesQuorum(NamedTuple):
    """From the server: all ranks reuse their last quorum in this round."""

    round: UInt63


class GroupWithdrew(NamedTuple):
    """From the server: the group is stopping gracefully and has withdrawn its quorum request."""

    round: UInt63
    stops: StopScope
    """Whether only this group stops, or the whole job."""
    reason: Text


class GroupWaiting(NamedTuple):
    """From the server: there is no quorum yet.

    ``ranks`` lists the ranks that have not sent their request. If there are none, ``waiting`` says why the
    lighthouse has not formed a quorum.
    """

    round: UInt63
    ranks: tuple[UInt63, ...]
    waiting: QuorumWaiting | None


FromRank = RankRequest | Vote
FromServer = GroupFormed | GroupReusesQuorum | GroupWithdrew | GroupWaiting | CommitDecision
GroupMessage = FromRank | FromServer

GROUP: Codec[GroupMessage] = Codec(
    GROUP_VERSION,
    {
        1: RankRequest,
        2: Vote,
        32: GroupFormed,
        33: GroupWaiting,
        34: CommitDecision,
        35: GroupReusesQuorum,
        36: GroupWithdrew,
    },
)
