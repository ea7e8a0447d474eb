"""The two queries that a ``ManagerClient`` can send to a ``ManagerServer``, and their responses.

Each query uses its own connection, so responses need no request ID.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.wire.codec import Codec
from procguard.wire.messages import Name, Text, UInt63

MANAGER_VERSION = 1


class GetGroup(NamedTuple):
    """Requests the ``GroupDescription``."""

    version: UInt63
    """The client's ``MANAGER_VERSION``."""


class GetCheckpoint(NamedTuple):
    """Requests a rank's checkpoint address."""

    group_rank: UInt63


class GroupDescription(NamedTuple):
    """The response to ``GetGroup``: what a rank needs to register with the lighthouse (quorum server)."""

    lighthouse: Text
    replica_id: Name
    run: Text
    """A random ID that the ``ManagerServer`` generates at startup. It distinguishes restarts of the group."""
    world_size: UInt63
    address: Text
    store_address: Text


class CheckpointAddress(NamedTuple):
    """The response to ``GetCheckpoint``. ``metadata`` is None if the rank has not joined a quorum yet."""

    metadata: Text | None


FromClient = GetGroup | GetCheckpoint
FromServer = GroupDescription | CheckpointAddress
ManagerMessage = FromClient | FromServer

MANAGER: Codec[ManagerMessage] = Codec(
    MANAGER_VERSION,
    {
        1: GetGroup,
        2: GetCheckpoint,
        32: GroupDescription,
        33: CheckpointAddress,
    },
)
