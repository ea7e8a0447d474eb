"""Fetches the training state from an up-to-date replica. Each rank downloads from the matching rank.

With ``HTTPTransport``, a rank leaves out the arrays that it already has. Ranks on the same node share their
downloads: if several of them need the same array, one rank downloads it and serves it to the others.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any
from urllib.parse import urlsplit

from procguard.client.healing.stream import Encoded
from procguard.client.healing.transport import CheckpointTransport, HTTPTransport
from procguard.client.step.heal_plan import RecoveryPlan
from procguard.wire.messages import BROKEN_QUORUM_MULTIPLIER, Participant, Quorum

SHARING_RANKS_MAX = 16
"""The maximum number of ranks that share downloads. Each of them connects to all the others."""
PLAIN_ATTEMPT_INTERVAL = 3
"""Every third attempt is one plain download, in case ranks cannot reach each other or compare too slowly."""


def fetch_state(
    transport: CheckpointTransport,
    quorum: Quorum,
    plan: RecoveryPlan,
    rank: int,
    timeout: timedelta,
    read_own: Callable[[], Encoded | None],
) -> Any:
    """Fetch the state from the replica ``plan.source``. Raises ``CheckpointError``."""
    assert plan.source is not None
    # With ``HTTPTransport``, a rank's ``checkpoint_metadata`` is the URL at which it serves its state.
    source = quorum.participants[plan.source].ranks[rank].checkpoint_metadata
    ours = quorum.participants[plan.replica_rank]
    if not isinstance(transport, HTTPTransport) or _is_plain_attempt(ours):
        return transport.recv_checkpoint(plan.source, source, plan.step, timeout)
    ranks = sharing_ranks(ours, rank)
    neighbors = [ours.ranks[neighbor].checkpoint_metadata for neighbor in ranks]
    arguments = plan.source, source, plan.step, timeout, neighbors, ranks.index(rank)
    if type(transport).recv_checkpoint is not HTTPTransport.recv_checkpoint:
        return transport.recv_missing(*arguments)  # the subclass may convert the arrays that it receives
    return transport.recv_missing(*arguments, read_own)


def sharing_ranks(replica: Participant, rank: int) -> list[int]:
    """Return the ranks that share downloads with ``rank``, including itself. All compute the same list."""
    if _is_plain_attempt(replica):
        return [rank]
    hosts = [urlsplit(entry.checkpoint_metadata).hostname for entry in replica.ranks]
    ranks = [neighbor for neighbor, host in enumerate(hosts) if host == hosts[rank]]
    first = ranks.index(rank) // SHARING_RANKS_MAX * SHARING_RANKS_MAX
    return ranks[first : first + SHARING_RANKS_MAX]


def _is_plain_attempt(replica: Participant) -> bool:
    # The remainder counts the failed steps, without the quorums that broke before their use.
    failed_commits = replica.commit_failures % BROKEN_QUORUM_MULTIPLIER
    return (failed_commits + 1) % PLAIN_ATTEMPT_INTERVAL == 0
