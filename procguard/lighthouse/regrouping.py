"""Decides which nodes of incomplete replicas move to other node ranks, to form a complete one. Does no I/O.

A replica that spans several nodes has consecutive node ranks, and trains only if all of them have a node.

For example, if two replicas of two nodes each lose one node, neither can train. Moving one survivor to the
other replica's vacant rank lets that replica continue. ``NodeRanks`` calls ``moves`` when there is no spare.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto


class RankState(Enum):
    VACANT = auto()
    """The rank's node is lost, and another may take its place."""
    BARRED = auto()
    """The rank is vacant because the script failed on it. No node moves there, as it would fail too."""
    IDLE = auto()
    """The node is responsive and wants to train, but its replica is not training."""
    PINNED = auto()
    """The node is idle, and has a fixed ``--node-rank``."""
    UNAVAILABLE = auto()
    """The node is training, has ended its replica, or has not been absent for long."""


def moves(ranks: Sequence[RankState], steps: Sequence[int]) -> dict[int, int]:
    """Return the new rank by old rank, for the nodes that complete one more replica. It may be empty.

    The incomplete replicas are tried in order of priority. The first one whose vacant ranks can all be filled
    gets the idle nodes of the others, starting with the lowest priority.

    Args:
        ranks: the state of each node rank.
        steps: the last known step of each replica.
    """
    replica_size = len(ranks) // len(steps)
    replicas = [ranks[index * replica_size : (index + 1) * replica_size] for index in range(len(steps))]

    def priority(index: int) -> tuple[int, int, int]:
        # Pinned nodes can train nowhere else. A node that stays keeps its snapshots in memory.
        pinned = replicas[index].count(RankState.PINNED)
        idle = replicas[index].count(RankState.IDLE)
        step = steps[index] if pinned or idle else -1
        return pinned, step, idle

    def find(index: int, state: RankState) -> list[int]:
        return [
            index * replica_size + offset
            for offset, rank_state in enumerate(replicas[index])
            if rank_state is state
        ]

    incomplete = [
        index for index, states in enumerate(replicas) if {RankState.VACANT, RankState.BARRED} & {*states}
    ]
    incomplete.sort(key=priority, reverse=True)
    idle = [rank for index in reversed(incomplete) for rank in find(index, RankState.IDLE)]
    for index in incomplete:
        gaps = find(index, RankState.VACANT)
        donors = [rank for rank in idle if rank // replica_size != index]
        if len(donors) >= len(gaps) and not {RankState.BARRED, RankState.UNAVAILABLE} & {*replicas[index]}:
            return dict(zip(donors, gaps, strict=False))
    return {}
