"""The cache that decodes a quorum only once, even if thousands of members send it.

A claim is the quorum that a member includes in its ``Hello`` message to show which quorum it belongs to.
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


def test_identical_claims_from_different_members_are_decoded_once() -> None:
    sent = [hello("a", 1, QUORUM), hello("b", 2, QUORUM)]
    first, second = decoded = [decode(encode(each)) for each in sent]
    assert decoded == sent
    assert isinstance(first, Hello)
    assert isinstance(second, Hello)
    assert first.claim is not None
    assert second.claim is not None
    assert first.claim.quorum is second.claim.quorum


def test_the_claim_cache_distinguishes_different_and_absent_quorums() -> None:
    for quorum in (QUORUM, QUORUM._replace(formation=2), None, QUORUM):
        assert decode(encode(hello("a", 1, quorum))) == hello("a", 1, quorum)


def test_the_error_for_an_invalid_claim_names_the_field() -> None:
    with pytest.raises(ProtocolError, match=r"Hello\.claim\[1\]\[2\]"):
        decode(encode(hello("a", 1, QUORUM._replace(formation=-1))))
