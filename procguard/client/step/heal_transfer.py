"""Fetches the training state from an up-to-date replica. Each rank downloads from the matching rank.

With ``HTTPTransport``, ranks on the same node share their downloads: if several of them need the same array,
one rank downloads it and serves it to the others.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any
from urllib.parse import urlsplit

from procguard.client.healing.transport import CheckpointTransport, HTTPTransport
from procguard.client.step.heal_plan import RecoveryPlan
from procguard.wire.messages import BROKEN_QUORUM_MULTIPLIER, Participant, Quorum

SHARING_RANKS_MAX = 16
"""The maximum number of ranks that share downloads. Each of them connects to all the others."""
NO_SHARING_INTERVAL = 3
"""Every third attempt runs without sharing, in case the ranks failed because they cannot reach each other."""


def fetch_state(
    transport: CheckpointTransport, quorum: Quorum, plan: RecoveryPlan, rank: int, timeout: timedelta
) -> Any:
    """Fetch the state from the replica ``plan.source``. Raises ``CheckpointError``."""
    assert plan.source is not None
    source = quorum.participants[plan.source].ranks[rank].checkpoint_metadata
    ours = quorum.participants[plan.replica_rank]
    if isinstance(transport, HTTPTransport) and len(ranks := sharing_ranks(ours, rank)) > 1:
        neighbors = [ours.ranks[each].checkpoint_metadata for each in ranks]
        return transport.recv_shared(plan.source, source, plan.step, timeout, neighbors, ranks.index(rank))
    return transport.recv_checkpoint(plan.source, source, plan.step, timeout)


def sharing_ranks(replica: Participant, rank: int) -> list[int]:
    """Return the ranks that share downloads with ``rank``, including itself. All compute the same list."""
    if (replica.commit_failures % BROKEN_QUORUM_MULTIPLIER + 1) % NO_SHARING_INTERVAL == 0:
        return [rank]
    hosts = [urlsplit(each.checkpoint_metadata).hostname for each in replica.ranks]
    ranks = [each for each, host in enumerate(hosts) if host == hosts[rank]]
    first = ranks.index(rank) // SHARING_RANKS_MAX * SHARING_RANKS_MAX
    return ranks[first : first + SHARING_RANKS_MAX]
