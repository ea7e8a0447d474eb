"""Tracks the capability level of each client, so that the lighthouse stays compatible with older releases.

A capability level is a protocol version that determines which enum values a client can decode. See
``wire.capabilities``.
"""

from __future__ import annotations

from collections.abc import Sequence

from procguard.lighthouse.member_list import drop_oldest
from procguard.wire.messages import CAPABILITY_LEVEL, Hello
from procguard.wire.snapshot_messages import SnapshotRequest

PEERS_MAX = 100_000


class PeerLevels:
    """Chooses the capability level at which to encode each reply and broadcast."""

    def __init__(self) -> None:
        self._connections: dict[bytes, int] = {}
        self._older_subscribers: dict[bytes, tuple[str, int]] = {}
        """The job ID and level of each subscriber on an older release, keyed by its pub/sub topic."""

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
        """Return the highest level that all known subscribers of a job support.

        An older subscriber that has not sent ``Hello`` yet may fail to decode a broadcast. This is harmless:
        it detects the gap in the sequence numbers and requests a replay.
        """
        levels = [level for job, level in self._older_subscribers.values() if job == job_id]
        return min(levels, default=CAPABILITY_LEVEL)
