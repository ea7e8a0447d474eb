"""Messages between a ``ManagerClient`` and a ``ManagerServer``, in the codec of ``procguard.wire``.

Ranks join quorums and vote without the ``ManagerServer``, as in any ProcGuard replica group, so the server
handles only two queries. Each query uses its own connection, so responses need no request ID.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.wire.codec import Codec
from procguard.wire.messages import Name, Text, UInt63

MANAGER_VERSION = 1


class GetGroup(NamedTuple):
    """Requests the group's description."""

    version: UInt63
    """The client's ``MANAGER_VERSION``."""


class GetCheckpoint(NamedTuple):
    """Requests a rank's checkpoint address."""

    group_rank: UInt63


class GroupDescription(NamedTuple):
    """The response to ``GetGroup``: everything that a rank needs to become a member."""

    lighthouse: Text
    replica_id: Name
    run: Text
    """Identifies this start of the server. It is the same for all ranks."""
    world_size: UInt63
    address: Text
    store_address: Text


class CheckpointAddress(NamedTuple):
    """The response to ``GetCheckpoint``: the rank's checkpoint address, or None before its first quorum."""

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
