"""Finds the node on which a failure began. Does no I/O.

The first failure that reaches the rendezvous may be a peer's lost connection, so only the diagnosis counts.
The lighthouse may replace the origin with a spare, so ambiguous evidence must blame no node.
"""

from __future__ import annotations

from collections.abc import Sequence

from procguard.agent.hangs.evidence import RankState
from procguard.agent.hangs.root_cause import diagnose
from procguard.client.rendezvous.rounds import Round
from procguard.wire.rendezvous_messages import FailureOrigin


def find_origin(round_: Round, states: Sequence[RankState], *, is_stalled: bool) -> FailureOrigin | None:
    """Return the node and the rank at fault.

    Return None unless every rank has reported, and all that are at fault are on one node.
    """
    nodes = [node.name for node in round_.nodes for _ in range(node.local_world_size)]
    by_rank = {state.rank: state for state in states}
    if by_rank.keys() != set(range(len(nodes))):
        return None
    found = diagnose(states, len(nodes), is_stalled=is_stalled)
    culprits = set(found.culprits)
    if any(by_rank[rank].internal_error for rank in culprits):  # a bug in ProcGuard is no fault of its node
        return None
    if found.is_failure:  # the diagnosis names only the first of the ranks that fail in the same way
        symptom = _symptom(by_rank[found.culprits[0]])
        culprits |= {state.rank for state in states if _symptom(state) == symptom}
    if len({nodes[rank] for rank in culprits}) != 1:
        return None
    return FailureOrigin(nodes[min(culprits)], min(culprits))


def _symptom(state: RankState) -> tuple[str, bool, bool]:
    """Return a value that is equal for ranks that have failed in the same way.

    An exception counts by its type, because messages contain ranks and sizes.
    """
    return state.error.partition(":")[0] or state.exit, state.lost_peer, state.aborted_in_background
