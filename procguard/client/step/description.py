"""The description that a replica sends to the other members of a quorum in ``Participant.data``.

The lighthouse forwards this text without reading it. Peers that run an older release (commit 25e89d7) compare
the text line by line, ignoring empty lines and lines that their own text lacks. To stay compatible with them,
new fields go at the end, after empty lines.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import NamedTuple

from procguard.wire.divergence import split_checksum
from procguard.wire.messages import Participant, Quorum

# The markers that encode the optional fields of ``Description`` at the end of the text.
_NONCE = b"\n" * 32 + b"\x02"
_ABSTAINS = b"\n" * 32 + b"\x03"
_CHECKS_STEPS = b"\n"


class Description(NamedTuple):
    """The decoded text."""

    lines: Sequence[str]
    """The strings passed to ``require_alike``, such as a model's shapes. All replicas must agree on them."""
    checks_steps: bool = False
    """Whether this replica's all-reduce can check that all replicas are at the same step."""
    nonce: str = ""
    """This replica's part of the key that authenticates collectives. Only sent over an encrypted connection.

    The key is a hash that includes the nonces of all members.
    """
    abstains: bool = False
    """Whether this replica withholds its gradients in this step. Ignored if too few contributors remain."""

    def encode(self) -> bytes:
        nonce = _NONCE + self.nonce.encode() if self.nonce else b""
        lines = "\n".join(self.lines).encode() + (_ABSTAINS if self.abstains else b"")
        return lines + nonce + (_CHECKS_STEPS if self.checks_steps else b"")

    @classmethod
    def of(cls, participant: Participant) -> Description:
        text = split_checksum(participant.data)[0]
        lines, _, nonce = text.removesuffix(_CHECKS_STEPS).partition(_NONCE)
        checks_steps = text.endswith(_CHECKS_STEPS)
        named = lines.removesuffix(_ABSTAINS).decode(errors="replace").split("\n")
        return cls(named, checks_steps, nonce.decode(errors="replace"), lines.endswith(_ABSTAINS))


def difference(one: Participant, other: Participant) -> str:
    """Describe the first line in which two replicas differ, ignoring lines that only one has."""
    for ours, theirs in zip(Description.of(one).lines, Description.of(other).lines, strict=False):
        if ours and theirs and ours != theirs:
            return f"replica {one.replica_id} trains {ours}, replica {other.replica_id} {theirs}"
    return ""


def abstains(participant: Participant) -> bool:
    """Return whether the replica withholds its gradients, without decoding its whole description."""
    return _ABSTAINS in participant.data


def all_check_steps(quorum: Quorum) -> bool:
    """Return whether every member's all-reduce can check that all replicas are at the same step."""
    return all(Description.of(each).checks_steps for each in quorum.participants)


def secret_of(quorum: Quorum, group_rank: int) -> bytes:
    """Return a key that only the members of this quorum know; empty if a member cannot authenticate."""
    nonces = [Description.of(each).nonce for each in quorum.participants]
    if not all(nonces):
        return b""
    return hashlib.sha256(f"{quorum.quorum_id.packed} {group_rank} {' '.join(nonces)}".encode()).digest()
