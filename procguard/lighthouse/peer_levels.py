"""Tracks the capability levels that the lighthouse's peers announce.

A peer's level determines which enum values its release can decode. See ``wire.capabilities``.
"""

from __future__ import annotations

from collections.abc import Sequence

from procguard.lighthouse.member_list import drop_oldest
from procguard.wire.messages import CAPABILITY_LEVEL, Hello
from procguard.wire.snapshot_messages import SnapshotRequest

PEERS_MAX = 100_000


class PeerLevels:
    """The level at which to encode each reply and broadcast."""

    def __init__(self) -> None:
        self._connections: dict[bytes, int] = {}
        self._older_subscribers: dict[bytes, tuple[str, int]] = {}
        """Job ID and level by topic, for subscribers below this release's level."""

    def record(self, peer: bytes, message: Hello | SnapshotRequest) -> None:
        level = message.capability_level
        if level:
            self._connections[peer] = level
            drop_oldest(self._connections, PEERS_MAX)
        if isinstance(message, Hello) and message.topic and level < CAPABILITY_LEVEL:
            self._older_subscribers[message.topic] = message.job_id, level
            drop_oldest(self._older_subscribers, PEERS_MAX)

    def unsubscribed(self, topic: bytes) -> None:
        self._older_subscribers.pop(topic, None)

    def for_peers(self, peers: Sequence[bytes]) -> int:
        """Return the highest level that all of ``peers`` support. Unknown connections have level 0."""
        return min([self._connections.get(peer, 0) for peer in peers], default=0)

    def for_job(self, job_id: str) -> int:
        """Return the level for a broadcast.

        The level of a subscriber is unknown until it sends ``Hello``, so a subscriber from an older release
        may drop the broadcast. It then detects the gap in the sequence numbers and receives the notifications
        in a direct reply.
        """
        levels = [level for job, level in self._older_subscribers.values() if job == job_id]
        return min(levels, default=CAPABILITY_LEVEL)
