"""The decoder's cache for quorum claims, which avoids decoding the same claim from thousands of replicas.

A claim is the part of a replica's ``Hello`` message that describes the quorum it belongs to.
"""

from __future__ import annotations

import pytest

from procguard.errors import ProtocolError
from procguard.wire.codec import decode, encode
from procguard.wire.messages import Claim, Hello, Incarnation, Process, QuorumClaim, QuorumId

PROCESS = Process("node-1", "boot", 12, 34)
QUORUM = QuorumClaim(QuorumId(7, 3), (("a", Incarnation(7, 1)), ("b", Incarnation(7, 2))), 1, 45.0)


def hello(replica_id: str, number: int, quorum: QuorumClaim | None) -> Hello:
    claim = Claim(Incarnation(7, number), quorum)
    return Hello("job", replica_id, replica_id.encode() * 16, PROCESS, claim=claim)


def test_identical_quorum_claims_from_different_replicas_decode_to_the_same_cached_object() -> None:
    sent = [hello("a", 1, QUORUM), hello("b", 2, QUORUM)]
    first, second = decoded = [decode(encode(each)) for each in sent]
    assert decoded == sent
    assert isinstance(first, Hello)
    assert isinstance(second, Hello)
    assert first.claim is not None
    assert second.claim is not None
    assert first.claim.quorum is second.claim.quorum


def test_a_different_or_absent_quorum_claim_is_not_decoded_as_the_previously_cached_one() -> None:
    for quorum in (QUORUM, QUORUM._replace(formation=2), None, QUORUM):
        assert decode(encode(hello("a", 1, quorum))) == hello("a", 1, quorum)


def test_the_error_for_an_invalid_claim_names_the_field() -> None:
    with pytest.raises(ProtocolError, match=r"Hello\.claim\[1\]\[2\]"):
        decode(encode(hello("a", 1, QUORUM._replace(formation=-1))))
