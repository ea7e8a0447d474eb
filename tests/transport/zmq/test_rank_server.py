"""The rank server, which rank 0 of a replica group runs for the group's ranks, tested over real sockets."""

from __future__ import annotations

import select
import time
from collections.abc import Iterator
from contextlib import closing

import pytest

from procguard.errors import UsageError
from procguard.transport.base import Frame
from procguard.transport.zmq.member_transport import ZmqMemberTransport
from procguard.transport.zmq.rank_server import ZmqRankServer
from tests.harness.waiting import DEADLINE_S


@pytest.fixture
def server() -> Iterator[ZmqRankServer]:
    server = ZmqRankServer("127.0.0.1")
    yield server
    server.close()


def drained(server: ZmqRankServer, count: int) -> list[Frame]:
    """Return ``count`` frames. Like a real event loop, wait on the descriptor only if there is no input."""
    frames: list[Frame] = []
    deadline = time.monotonic() + DEADLINE_S
    while len(frames) < count:
        assert time.monotonic() < deadline
        if not server.has_input():
            select.select([server.fileno()], [], [], DEADLINE_S)
        frames += server.drain(100)
    return frames


def rank(server: ZmqRankServer) -> ZmqMemberTransport:
    host, _, port = server.address.rpartition(":")
    return ZmqMemberTransport(host, int(port))


def test_each_reply_is_delivered_to_the_rank_that_sent_the_request(server: ZmqRankServer) -> None:
    ranks = [rank(server) for _ in range(3)]
    try:
        for number, one in enumerate(ranks):
            one.send(f"from {number}".encode())
        for peer, payload in drained(server, 3):
            assert server.send(peer, payload.replace(b"from", b"to"))
        for number, one in enumerate(ranks):
            one.wait(DEADLINE_S)
            assert one.receive(10) == [f"to {number}".encode()]
    finally:
        for one in ranks:
            one.close()


def test_send_to_an_unknown_rank_returns_false(server: ZmqRankServer) -> None:
    assert not server.send(b"\0gone", b"hello")


def test_the_server_listens_on_all_interfaces_if_its_advertised_address_is_not_local() -> None:
    server = ZmqRankServer("192.0.2.7")
    try:
        host, _, port = server.address.rpartition(":")
        assert host == "192.0.2.7"
        one = ZmqMemberTransport("127.0.0.1", int(port))
        one.send(b"hello")
        assert [payload for _, payload in drained(server, 1)] == [b"hello"]
        one.close()
    finally:
        server.close()


def test_close_is_idempotent() -> None:
    server = ZmqRankServer("127.0.0.1")
    server.close()
    server.close()
    assert server._context.closed


def test_the_server_uses_the_given_bind_address_and_port(server: ZmqRankServer) -> None:
    taken = int(server.address.rpartition(":")[2])
    with pytest.raises(UsageError, match=f"port {taken} on 127.0.0.1 is in use, by another program"):
        ZmqRankServer("elsewhere", bind="127.0.0.1", port=taken)
    server.close()
    rebound = ZmqRankServer("elsewhere", bind="127.0.0.1", port=taken)
    try:
        assert rebound.address == f"elsewhere:{taken}"
        one = ZmqMemberTransport("127.0.0.1", taken)
        one.send(b"hello")
        assert [frame.payload for frame in drained(rebound, 1)] == [b"hello"]
        one.close()
    finally:
        rebound.close()


def test_explain_sends_no_diagnostic_probe_to_a_rank_server(server):
    """A client's ``explain()`` diagnoses a timeout, normally by sending a probe message to the server.

    Only the lighthouse (the quorum server) replies to this probe. Sending it to a rank server would delay
    each timeout error by a second.
    """
    host, _, port = server.address.rpartition(":")
    with closing(ZmqMemberTransport(host, int(port), is_lighthouse=False)) as client:
        assert client.explain() == ""
        client.send(b"first")
        assert [frame[-1] for frame in drained(server, 1)] == [b"first"]
