"""ZeroMQ CURVE key authentication over real sockets: which peers are accepted, and how errors are reported.

The lighthouse (the quorum server) accepts the keys on its allow list. Its clients are members (training
replicas) and operators (users of the CLI). A frame is one encoded message. A client's ``explain()`` returns
the likely reason why the lighthouse does not reply.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest
import zmq

from procguard.transport.base import (
    AllowListReloaded,
    Frame,
    HandshakeFailed,
    Inbound,
    KeyRefused,
    OneWayFrame,
    OperatorFrame,
    Subscribed,
)
from procguard.transport.zmq.key_files import add_key, make_directory, read_member, revoke_key
from procguard.transport.zmq.keys import MEMBER, KeyIdentity, MemberKeys, fingerprint
from procguard.transport.zmq.lighthouse_transport import ZmqLighthouseTransport
from procguard.transport.zmq.member_transport import ZmqMemberTransport
from procguard.transport.zmq.rank_server import ZmqRankServer
from procguard.wire.messages import FRAME_BYTES_MAX
from tests.harness.waiting import DEADLINE_S, until
from tests.keys import Keys


@pytest.fixture
def keys(tmp_path: Path) -> Keys:
    return Keys(tmp_path / "keys")


@pytest.fixture
def lighthouse(keys: Keys) -> Iterator[ZmqLighthouseTransport]:
    with closing(ZmqLighthouseTransport("127.0.0.1", 0, keys.server)) as opened:
        yield opened


@pytest.fixture
def lighthouse_without_auth() -> Iterator[ZmqLighthouseTransport]:
    """Yield a lighthouse transport with authentication disabled."""
    with closing(ZmqLighthouseTransport("127.0.0.1", 0)) as opened:
        yield opened


@contextmanager
def member(lighthouse: ZmqLighthouseTransport, keys: MemberKeys | None) -> Iterator[ZmqMemberTransport]:
    opened = ZmqMemberTransport("127.0.0.1", lighthouse.port, keys)
    try:
        yield opened
    finally:
        opened.reconnect()  # drop undelivered frames so that close does not linger
        opened.close()


def events_until(
    lighthouse: ZmqLighthouseTransport, enough: Callable[[list[Inbound]], object]
) -> list[Inbound]:
    """Collect the lighthouse's events until the list of them satisfies ``enough``."""
    found: list[Inbound] = []

    def has_enough() -> object:
        lighthouse.wait(0.05)
        found.extend(lighthouse.drain(100))
        return enough(found)

    until(has_enough, found.__repr__)
    return found


def first(lighthouse: ZmqLighthouseTransport, kind: type) -> Inbound:
    found = events_until(lighthouse, lambda found: any(isinstance(at, kind) for at in found))
    return next(at for at in found if isinstance(at, kind))


def frames(found: list[Inbound]) -> list[bytes]:
    return [at.payload for at in found if isinstance(at, Frame)]


@contextmanager
def served(*lighthouses: ZmqLighthouseTransport) -> Iterator[list[Inbound]]:
    """Serve the lighthouses in another thread, and yield the list of their events."""
    found: list[Inbound] = []
    over = threading.Event()

    def serve() -> None:
        while not over.is_set():
            for lighthouse in lighthouses:
                lighthouse.wait(0.01)
                found.extend(lighthouse.drain(100))

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield found
    finally:
        over.set()
        thread.join()


# --- authentication


def test_a_frame_sent_with_an_operator_key_is_tagged_as_coming_from_that_operator(lighthouse, keys):
    """A frame sent with a member key arrives as an ordinary frame."""
    with member(lighthouse, keys.member()) as a, member(lighthouse, keys.operator) as operator:
        for _ in range(2):  # the second iteration covers peers that the lighthouse has already identified
            a.send(b"member")
            operator.send(b"operator")
            found = events_until(lighthouse, lambda found: len(found) == 2)
            [theirs] = [at for at in found if isinstance(at, Frame)]
            [ours] = [at for at in found if isinstance(at, OperatorFrame)]
            assert theirs.payload == b"member"
            assert (ours.payload, ours.operator) == (b"operator", "op")


def test_a_key_that_is_not_on_the_allow_list_is_rejected_on_both_lighthouse_ports(lighthouse, keys):
    b = keys.member("b")
    revoke_key(keys.directory, "b")
    lighthouse._authenticator.refresh()
    with member(lighthouse, b) as unauthorized, member(lighthouse, keys.member()) as a:
        unauthorized.send(b"stranger")
        unauthorized.listen(lighthouse.notice_port, [b"topic"])
        refused = first(lighthouse, KeyRefused)
        assert refused.counter == "refused keys"
        assert f"key {fingerprint(b.public)} from 127.0.0.1 was rejected" in refused.text
        a.send(b"member")
        a.listen(lighthouse.notice_port, [b"other"])
        found = events_until(lighthouse, lambda found: Subscribed(b"other") in found and frames(found))
        assert frames(found) == [b"member"]
        assert Subscribed(b"topic") not in found


def test_the_lighthouse_keeps_no_state_for_peers_whose_keys_it_rejects(lighthouse, keys, tmp_path):
    make_directory(tmp_path / "other", [f"m{n}" for n in range(5)], [])
    with served(lighthouse) as found:
        for n in range(5):
            own = read_member(tmp_path / "other" / "members" / f"m{n}.key")
            unauthorized = MemberKeys(
                "x", KeyIdentity(MEMBER, "x"), own.public, own._secret, keys.server.public
            )
            assert "rejected this key" in explanation(lighthouse, unauthorized)
    assert len({at.text for at in found if isinstance(at, KeyRefused)}) == 5
    assert lighthouse._cached_members == set()
    assert vars(lighthouse._authenticator).keys() == {"_allowed", "socket", "reload_result"}


def test_a_peer_without_a_key_is_rejected(lighthouse, keys):
    with member(lighthouse, None) as unauthorized, member(lighthouse, keys.member()) as a:
        unauthorized.send(b"stranger")
        assert "PROCGUARD_KEYS" in first(lighthouse, HandshakeFailed).text
        a.send(b"member")
        assert frames(events_until(lighthouse, frames)) == [b"member"]


def test_a_lighthouse_without_keys_reports_a_failed_handshake_if_a_member_uses_a_key(
    lighthouse_without_auth, keys
):
    with member(lighthouse_without_auth, keys.member()) as unauthorized:
        unauthorized.send(b"stranger")
        text = first(lighthouse_without_auth, HandshakeFailed).text
        assert "PROCGUARD_KEYS" in text
        assert "authentication is disabled" in text


READY = b"\x04\x1c\x05READY\x0bSocket-Type\0\0\0\x06DEALER"
GREETINGS = {
    "raw": b"",
    "null": b"\xff" + bytes(8) + b"\x7f\x03\x01NULL" + bytes(16 + 1 + 31),
    "ready": b"\xff" + bytes(8) + b"\x7f\x03\x01NULL" + bytes(16 + 1 + 31) + READY,
    "curve": b"\xff" + bytes(8) + b"\x7f\x03\x01CURVE" + bytes(15 + 1 + 31),
}


PARTS_MANY = 100


@pytest.mark.parametrize("greeting", GREETINGS.values(), ids=GREETINGS)
def test_a_client_that_streams_data_without_authenticating_is_disconnected(lighthouse, keys, greeting):
    """Otherwise, it could exhaust the lighthouse's memory with an endless multipart message."""
    part = b"\x03" + FRAME_BYTES_MAX.to_bytes(8, "big") + bytes(FRAME_BYTES_MAX)
    with socket.create_connection(("127.0.0.1", lighthouse.port), timeout=DEADLINE_S) as unauthorized:
        taken = 0
        with suppress(ConnectionError):
            unauthorized.sendall(greeting)
            while taken < PARTS_MANY:
                unauthorized.sendall(part)
                taken += 1
        assert taken < PARTS_MANY, "the lighthouse must close the connection"
    with member(lighthouse, keys.member()) as a:
        a.send(b"member")
        assert frames(events_until(lighthouse, frames)) == [b"member"]


# --- changes to the allow list while the lighthouse runs


def test_a_newly_added_key_is_accepted_immediately(lighthouse, keys):
    c = read_member(add_key(keys.directory, KeyIdentity(MEMBER, "c")))
    with member(lighthouse, c) as newcomer:
        newcomer.send(b"hello")
        found = events_until(lighthouse, frames)
        assert frames(found) == [b"hello"]
        [read] = [at for at in found if isinstance(at, AllowListReloaded)]
        assert "1 added (c)" in read.text


def test_frames_from_a_connected_member_are_dropped_after_its_key_is_revoked(lighthouse, keys):
    with member(lighthouse, keys.member()) as a, member(lighthouse, keys.member("b")) as b:
        for one in (a, b):
            one.send(b"before")
        events_until(lighthouse, lambda found: len(frames(found)) == 2)
        revoke_key(keys.directory, "b")
        lighthouse._allow_list_checked_at = float("-inf")  # force the periodic allow list check
        assert "1 revoked (b)" in first(lighthouse, AllowListReloaded).text
        b.send(b"revoked")
        refused = first(lighthouse, KeyRefused)
        assert refused.counter == "frames of revoked keys"
        a.send(b"after")
        assert frames(events_until(lighthouse, frames)) == [b"after"]


def test_frames_sent_over_the_pub_sub_connection_are_dropped_after_the_key_is_revoked(lighthouse, keys):
    with member(lighthouse, keys.member()) as a, member(lighthouse, keys.member("b")) as b:
        for one, topic in ((a, b"a"), (b, b"b")):
            one.listen(lighthouse.notice_port, [topic])
            one.send_one_way(topic + b" before")
        events_until(
            lighthouse, lambda found: {OneWayFrame(b"a before"), OneWayFrame(b"b before")} <= set(found)
        )
        revoke_key(keys.directory, "b")
        lighthouse._allow_list_checked_at = float("-inf")  # force the periodic allow list check
        assert "1 revoked (b)" in first(lighthouse, AllowListReloaded).text
        b.send_one_way(b"revoked")
        assert first(lighthouse, KeyRefused).counter == "frames of revoked keys"
        a.send_one_way(b"after")
        assert first(lighthouse, OneWayFrame) == OneWayFrame(b"after")


def test_the_allow_list_file_is_checked_for_changes_once_per_second(lighthouse, keys, monkeypatch):
    now = time.monotonic()
    monkeypatch.setattr(time, "monotonic", lambda: now)
    lighthouse._allow_list_checked_at = now
    add_key(keys.directory, KeyIdentity(MEMBER, "c"))
    now += 0.9
    assert lighthouse.drain(10) == []
    now += 0.2
    [read] = lighthouse.drain(10)
    assert isinstance(read, AllowListReloaded)
    now += 1.1
    assert lighthouse.drain(10) == []


# --- diagnostics ------


def explanation(lighthouse: ZmqLighthouseTransport, keys: MemberKeys | None) -> str:
    with member(lighthouse, keys) as asking:
        return asking.explain()


def test_explain_diagnoses_a_missing_unneeded_or_revoked_key_and_a_key_for_another_lighthouse(
    lighthouse, lighthouse_without_auth, keys, tmp_path
):
    other = Keys(tmp_path / "other")
    b = keys.member("b")
    revoke_key(keys.directory, "b")
    lighthouse._authenticator.refresh()
    with served(lighthouse, lighthouse_without_auth):
        assert " set PROCGUARD_KEYS" in explanation(lighthouse, None)
        assert "unset PROCGUARD_KEYS" in explanation(lighthouse_without_auth, keys.member())
        assert "different lighthouse" in explanation(lighthouse, other.member())
        assert "procguard keys list" in (revoked := explanation(lighthouse, b))
        assert f"member b, {fingerprint(b.public)}" in revoked
        assert explanation(lighthouse, keys.member()) == ""
        assert explanation(lighthouse_without_auth, None) == ""


def test_explain_returns_an_empty_string_if_nothing_listens_on_the_lighthouse_port(keys):
    with closing(ZmqMemberTransport("127.0.0.1", 1, keys.member())) as asking:
        assert asking.explain() == ""


# --- the ranks of a group


def asking_rank(server: ZmqRankServer, keys: MemberKeys | None) -> ZmqMemberTransport:
    host, _, port = server.address.rpartition(":")
    rank = ZmqMemberTransport(host, int(port), keys)
    rank.send(b"from a rank")
    return rank


def test_the_server_on_rank_0_accepts_only_ranks_that_hold_the_key_of_its_replica_group(keys):
    """All ranks of a replica group share one key pair, which they use to connect to a server on rank 0."""
    server = ZmqRankServer("127.0.0.1", keys.member())
    ranks = []
    try:
        b = keys.member("b")
        posing = MemberKeys("x", KeyIdentity(MEMBER, "a"), b.public, b._secret, keys.member().public)
        for unauthorized in (None, b.within_group(), posing):
            ranks.append(asking_rank(server, unauthorized))
        ranks.append(asking_rank(server, keys.member().within_group()))
        got = []
        deadline = time.monotonic() + DEADLINE_S
        while not got:
            assert time.monotonic() < deadline
            if not server.has_input():
                waiting = zmq.Poller()
                waiting.register(server.fileno(), zmq.POLLIN)
                assert waiting.poll(DEADLINE_S * 1000)
            got += server.drain(100)
        [(peer, payload)] = got
        assert payload == b"from a rank"
        assert server.send(peer, b"answer")
        ranks[-1].wait(DEADLINE_S)
        assert ranks[-1].receive(10) == [b"answer"]
        assert server.drain(100) == []
    finally:
        for rank in ranks:
            rank.reconnect()
            rank.close()
        server.close()
