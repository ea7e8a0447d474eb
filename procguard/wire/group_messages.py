"""Messages between the ranks of a replica group and the server of the group.

A round is the quorum and the vote of one step. All ranks of a group go through the same rounds: in each,
every rank asks once and votes once. So a server that has just taken over needs no history: the incarnation
and the number of the round say enough.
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


class Verdict(NamedTuple):
    """Server: whether the step of this round counts, for every rank alike."""

    incarnation: Incarnation
    round: UInt63
    commits: bool


class Stands(NamedTuple):
    """A standing quorum, as one of its formations."""

    quorum_id: QuorumId
    formation: UInt63


class RankAsks(NamedTuple):
    """Rank: I take part in the quorum of ``participant.round``; its ``ranks`` holds this one alone."""

    group_rank: UInt63
    ttl_s: Seconds
    epoch: UInt63
    """The highest epoch of a lighthouse that this rank has seen."""
    participant: Participant
    last: Verdict | None
    """The last one heard, for a server that was not there when it was given."""
    goes_on: Stands | None
    """Its last quorum, if nothing keeps this rank from another step in it."""


class Vote(NamedTuple):
    """Rank: the step of this round is complete here, or is not."""

    group_rank: UInt63
    incarnation: Incarnation
    round: UInt63
    commits: bool


class GroupFormed(NamedTuple):
    """Server: the quorum of this round, as the lighthouse of this epoch gave it."""

    epoch: UInt63
    round: UInt63
    quorum: Quorum


class GroupGoesOn(NamedTuple):
    """Server: all ranks go on in their last quorum in this round."""

    round: UInt63


class GroupForgoes(NamedTuple):
    """Server: the group has withdrawn its request in order to stop, so this round is its last."""

    round: UInt63
    stops: StopScope
    reason: Text


class GroupWaiting(NamedTuple):
    """Server: no quorum yet. ``ranks`` have not asked; once all have, ``waiting`` is what it waits for."""

    round: UInt63
    ranks: tuple[UInt63, ...]
    waiting: QuorumWaiting | None


FromRank = RankAsks | Vote
FromServer = GroupFormed | GroupGoesOn | GroupForgoes | GroupWaiting | Verdict
GroupMessage = FromRank | FromServer

GROUP: Codec[GroupMessage] = Codec(
    GROUP_VERSION,
    {
        1: RankAsks,
        2: Vote,
        32: GroupFormed,
        33: GroupWaiting,
        34: Verdict,
        35: GroupGoesOn,
        36: GroupForgoes,
    },
)
