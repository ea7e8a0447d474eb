"""Messages between the ranks of a replica group and its group server.

The group server combines the ranks' quorum requests into one request, and their votes into one decision.

A round consists of the quorum and the commit vote of one step. All ranks go through the same rounds, and each
sends one request and one vote per round. A replacement server therefore needs no history, only the
round number and the group's *incarnation*, a number that increases each time the group rejoins the job.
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
    """From the server: the commit decision of this round, which is the same for every rank."""

    incarnation: Incarnation
    round: UInt63
    commits: bool


class StandingId(NamedTuple):
    """Identifies one period in which a quorum is reused across steps."""

    quorum_id: QuorumId
    formation: UInt63
    """The number of the period. It increases if the same members form a quorum again."""


class RankRequest(NamedTuple):
    """From a rank: its quorum request for ``participant.round``. ``participant`` lists only this rank."""

    group_rank: UInt63
    ttl_s: Seconds
    epoch: UInt63
    """The highest lighthouse epoch (generation number) that this rank has seen."""
    participant: Participant
    last: CommitDecision | None
    """The last commit decision that the rank received, which a replacement server would not know."""
    goes_on: StandingId | None
    """The rank's last quorum, if the rank can reuse that quorum for another step."""


class Vote(NamedTuple):
    """From a rank: whether it has completed the step of this round."""

    group_rank: UInt63
    incarnation: Incarnation
    round: UInt63
    commits: bool


class GroupFormed(NamedTuple):
    """From the server: this round's quorum, and the epoch of the lighthouse that formed it."""

    epoch: UInt63
    round: UInt63
    quorum: Quorum


class GroupReusesQuorum(NamedTuple):
    """From the server: all ranks reuse their last quorum in this round."""

    round: UInt63


class GroupWithdrew(NamedTuple):
    """From the server: the group is stopping and has withdrawn its quorum request. No round follows."""

    round: UInt63
    stops: StopScope
    """Whether only this group stops, or the whole job."""
    reason: Text


class GroupWaiting(NamedTuple):
    """From the server: there is no quorum yet.

    ``ranks`` lists the ranks that have not sent a request yet. Once all have, ``waiting`` holds the
    lighthouse's reason for the wait.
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
