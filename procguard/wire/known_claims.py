"""Caches the decoded quorum claim in a ``Hello``.

After a lighthouse restart, every member sends the same list of its last quorum's members. With 5,000 members
that list is 110 KB. Decoding every copy would take half a minute, and members repeat their Hello much sooner.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, NamedTuple

from msgspec import Raw
from msgspec.msgpack import Decoder

from procguard.wire.messages import Claim, Hello, Incarnation, QuorumClaim

QUORUMS_KEPT = 4
_HEAD = 2
"""Version and kind come before the fields of a message."""
_CLAIM = _HEAD + Hello._fields.index("claim")


class UnreadClaim(NamedTuple):
    """A ``Claim`` whose quorum is not decoded yet."""

    incarnation: Incarnation
    quorum: Raw


def with_known_claims(
    unread: Callable[[bytes], tuple[Any, ...]], in_full: Callable[[bytes], tuple[Any, ...]]
) -> Callable[[bytes], tuple[Any, ...]]:
    """Return a decoder for the fields of a ``Hello`` that uses the cache.

    Args:
        unread: decodes the fields with an ``UnreadClaim``.
        in_full: decodes everything. It is the fallback after any error, and raises a descriptive one.
    """

    def fields_of(frame: bytes) -> tuple[Any, ...]:
        try:
            fields = unread(frame)
            claim = fields[_CLAIM]
            if claim is None:
                return fields
            known = Claim(claim.incarnation, _quorum_of(bytes(claim.quorum)))
            return (*fields[:_CLAIM], known, *fields[_CLAIM + 1 :])
        except Exception:  # noqa: BLE001  the full decoder reports whatever msgspec raised
            return in_full(frame)

    return fields_of


_quorum_of = lru_cache(QUORUMS_KEPT)(Decoder(QuorumClaim | None).decode)
