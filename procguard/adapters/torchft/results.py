"""Equivalents of torchft's result types, and their conversion from ProcGuard's wire messages.

The wire message ``Participant`` has no fields for torchft's ``store_address`` and ``data`` dict, so both are
JSON-encoded into the bytes of ``Participant.data``. As in torchft, non-string keys become strings. Bytes in
any other format decode to an empty store address and ``data=None``.
"""

from __future__ import annotations

import json
from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field
from typing import Any

from procguard.errors import UsageError
from procguard.wire.messages import DATA_BYTES_MAX, Participant
from procguard.wire.messages import Quorum as FormedQuorum


@dataclass
class Timestamp:
    """A point in time.

    Args:
        seconds (int): Seconds since the Unix epoch.
        nanos (int): Additional nanoseconds.
    """

    seconds: int
    nanos: int


@dataclass
class QuorumMember:
    """A replica group in a quorum.

    Args:
        replica_id (str): ID of the group.
        address (str): Address of its manager.
        store_address (str): Address of its store.
        step (int): Its step when it requested the quorum.
        world_size (int): Number of ranks in the group.
        shrink_only (bool): Whether it requested that no new replicas be admitted.
        data (dict or None): Data that it shared with the other members.
    """

    replica_id: str
    address: str
    store_address: str
    step: int
    world_size: int
    shrink_only: bool
    data: dict[Hashable, object] | None = None


@dataclass
class Quorum:
    """The replica groups that train together.

    Args:
        quorum_id (int): Unique, increasing ID of the quorum.
        participants (list[QuorumMember]): Members, sorted by ``replica_id``.
        created (Timestamp): When the last member requested the quorum. Identical for all members.
    """

    quorum_id: int
    participants: list[QuorumMember]
    created: Timestamp


@dataclass
class QuorumResult:
    """A quorum as seen by one rank.

    A group that is behind *heals* by loading state from an up-to-date group.

    Args:
        quorum_id (int): Unique, increasing ID of the quorum.
        replica_rank (int): Rank of this replica group in the quorum.
        replica_world_size (int): Number of groups in the quorum.
        recover_src_manager_address (str): Manager to heal from, or empty if no healing is needed.
        recover_src_replica_rank (int or None): Rank of the group to heal from.
        recover_dst_replica_ranks (list[int]): Groups that heal from this rank.
        store_address (str): Store address of an up-to-date group.
        max_step (int): Step of the up-to-date groups.
        max_replica_rank (int or None): Rank among the up-to-date groups, or None if this one is behind.
        max_world_size (int): Number of up-to-date groups.
        heal (bool): Whether this rank must load state from a peer.
        commit_failures (int): Largest number of consecutive commit failures of any member.
        replica_ids (list[str]): IDs of all groups in the quorum.
        reconfigure_handles (list[str]): Handles for connecting to this rank's peers, one per group.
    """

    quorum_id: int = 0
    replica_rank: int = 0
    replica_world_size: int = 1
    recover_src_manager_address: str = ""
    recover_src_replica_rank: int | None = None
    recover_dst_replica_ranks: list[int] = field(default_factory=list)
    store_address: str = ""
    max_step: int = 0
    max_replica_rank: int | None = None
    max_world_size: int = 1
    heal: bool = False
    commit_failures: int = 0
    replica_ids: list[str] = field(default_factory=list)
    reconfigure_handles: list[str] = field(default_factory=list)


def encode_member_data(store_address: str, data: Mapping[Hashable, object] | None = None) -> bytes:
    """Encode a store address and a data dict as JSON.

    Raises ``UsageError`` if they are not serializable or too large.
    """
    try:
        text = json.dumps({"store_address": store_address, "data": data}).encode()
    except (TypeError, ValueError, RecursionError) as error:
        raise UsageError(f"data cannot be sent: {error}; use JSON-serializable values") from None
    if len(text) > DATA_BYTES_MAX:
        raise UsageError(f"data is {len(text)} bytes as JSON; the limit is {DATA_BYTES_MAX}")
    return text


def _decode_member_data(participant: Participant) -> tuple[str, dict[Hashable, object] | None]:
    try:
        content: Any = json.loads(participant.data)
    except (ValueError, RecursionError):
        return "", None
    if not isinstance(content, dict):
        return "", None
    store = content.get("store_address")
    data = content.get("data")
    return store if isinstance(store, str) else "", data if isinstance(data, dict) else None


def get_store_address(participant: Participant) -> str:
    return _decode_member_data(participant)[0]


def to_torchft_quorum(formed: FormedQuorum) -> Quorum:
    """Convert a quorum to torchft's format.

    The wire message has no creation time. However, ``LighthouseClient`` puts a Unix timestamp in microseconds
    into each request's ``round`` field, so the latest of these is used as ``created``.
    """
    seconds, micros = divmod(max(participant.round for participant in formed.participants), 1_000_000)
    return Quorum(
        quorum_id=formed.quorum_id.packed,
        participants=[_member(participant) for participant in formed.participants],
        created=Timestamp(seconds, micros * 1000),
    )


def _member(participant: Participant) -> QuorumMember:
    store_address, data = _decode_member_data(participant)
    return QuorumMember(
        replica_id=participant.replica_id,
        address=participant.address,
        store_address=store_address,
        step=participant.step,
        world_size=participant.world_size,
        shrink_only=participant.shrink_only,
        data=data,
    )
