"""Behavior that every transport between the lighthouse (the server) and its members (clients) must have.

Each test runs on the in-memory transport, on ZeroMQ, and on ZeroMQ with CURVE encryption. A frame is one
message. A member has two connections. The main connection carries its frames and the lighthouse's replies,
and the lighthouse identifies it by a peer ID. The notification connection carries notifications, which are
frames that the lighthouse publishes to the subscribers of a topic. A one-way frame is a frame from a member
that expects no reply.
"""

from __future__ import annotations

import os
import selectors
import socket
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from procguard.errors import UsageError
from procguard.transport.base import (
    Frame,
    HandshakeFailed,
    Inbound,
    LighthouseTransport,
    MemberTransport,
    OneWayFrame,
    Subscribed,
    Unsubscribed,
)
from procguard.transport.zmq.key_files import make_directory, read_member, read_server
from procguard.transport.zmq.keys import MEMBER, KeyIdentity, MemberKeys, ServerKeys, SingleKeyAllowList
from procguard.transport.zmq.lighthouse_transport import ZmqLighthouseTransport
from procguard.transport.zmq.member_transport import ZmqMemberTransport
from procguard.wire.messages import ANSWER_BYTES_MAX, FRAME_BYTES_MAX
from tests.harness.ports import reserve_ports
from tests.harness.waiting import DEADLINE_S, until
from tests.transport.memory import MemoryNetwork


class MemoryWire:
    def __init__(self) -> None:
        self._network = MemoryNetwork()

    def lighthouse(self) -> LighthouseTransport:
        return self._network.lighthouse()

    def member(self) -> MemberTransport:
        return self._network.member()

    def close(self) -> None:
        pass


class ZmqWire:
    """A ZeroMQ network that reuses one port, so that reopening the lighthouse acts as a restart."""

    server_keys: ServerKeys | None = None
    member_keys: MemberKeys | None = None

    def __init__(self) -> None:
        self._port = 0
        self._opened: list[ZmqLighthouseTransport | ZmqMemberTransport] = []

    def lighthouse(self) -> LighthouseTransport:
        lighthouse = self._rebind() if self._port else self._bind()
        self._port = lighthouse.port
        self._opened.append(lighthouse)
        return lighthouse

    def member(self) -> MemberTransport:
        member = ZmqMemberTransport("127.0.0.1", self._port, self.member_keys)
        self._opened.append(member)
        return member

    def close(self) -> None:
        # Close the members first, because closing them after the lighthouse would block.
        for transport in reversed(self._opened):
            transport.close()

    def _bind(self) -> ZmqLighthouseTransport:
        return ZmqLighthouseTransport("127.0.0.1", reserve_ports(), self.server_keys)

    def _rebind(self) -> ZmqLighthouseTransport:
        return poll(self._try, bool)

    def _try(self) -> ZmqLighthouseTransport | None:
        with suppress(UsageError):
            return ZmqLighthouseTransport("127.0.0.1", self._port, self.server_keys)
        return None


class CurveWire(ZmqWire):
    """A ZeroMQ network with CURVE encryption.

    Creating a member also serves its authentication request, because the tests have only one thread.
    """

    def __init__(self) -> None:
        super().__init__()
        with tempfile.TemporaryDirectory() as directory:
            make_directory(Path(directory) / "keys", ["a"], [])
            self.server_keys = read_server(Path(directory) / "keys")
            self.member_keys = read_member(Path(directory) / "keys" / "members" / "a.key")
        self.server_keys.allowed = SingleKeyAllowList(self.member_keys.public, KeyIdentity(MEMBER, "a"))
        self._last: ZmqLighthouseTransport | None = None

    def lighthouse(self) -> LighthouseTransport:
        self._last = super().lighthouse()
        return self._last

    def member(self) -> MemberTransport:
        member = super().member()
        if self._last and not self._last._closed:
            authenticator = self._last._authenticator
            assert poll(lambda: authenticator.socket.poll(50), bool)
            authenticator.serve(1)
        return member


Wire = MemoryWire | ZmqWire


@pytest.fixture(params=[MemoryWire, ZmqWire, CurveWire], ids=["memory", "zmq", "curve"])
def wire(request: pytest.FixtureRequest) -> Iterator[Wire]:
    """Yield a factory for connected lighthouse and member transports, once per transport type."""
    opened = request.param()
    yield opened
    opened.close()


@pytest.fixture
def lighthouse(wire: Wire) -> LighthouseTransport:
    return wire.lighthouse()


def poll(look, enough):
    """Call ``look`` until its result satisfies ``enough`` and return the result."""
    return until(lambda: [found] if enough(found := look()) else None)[0]


def collect(wait: Callable[[float], object], take: Callable[[int], list], count: int) -> list:
    """Return the next ``count`` items from ``take``."""
    found: list = []

    def look() -> list:
        wait(0.05)
        found.extend(take(count - len(found)))
        return found

    return poll(look, lambda found: len(found) >= count)


def arrived(lighthouse: LighthouseTransport, count: int = 1) -> list[Inbound]:
    """Return the lighthouse's next ``count`` events.

    Failed handshakes are skipped, because closing a member while it connects can cause one.
    """

    def take(count_max: int) -> list[Inbound]:
        return [at for at in lighthouse.drain(count_max) if not isinstance(at, HandshakeFailed)]

    return collect(lighthouse.wait, take, count)


def received(member: MemberTransport, count: int = 1) -> list[bytes]:
    return collect(member.wait, member.receive, count)


def noticed(member: MemberTransport, count: int = 1) -> list[bytes]:
    return collect(member.wait, member.notices, count)


def payloads(inbound: list[Inbound]) -> list[bytes]:
    return [frame.payload for frame in inbound if isinstance(frame, Frame)]


def introduce(lighthouse: LighthouseTransport, member: MemberTransport) -> bytes:
    """Send a frame from ``member`` and return its peer ID."""
    assert member.send(b"it is me")
    [frame] = arrived(lighthouse)
    assert isinstance(frame, Frame)
    assert frame.payload == b"it is me"
    return frame.peer


def listening(wire: Wire, lighthouse: LighthouseTransport, *topics: bytes) -> MemberTransport:
    """Return a member whose subscriptions have reached the lighthouse."""
    member = wire.member()
    member.listen(lighthouse.notice_port, topics)
    assert sorted(arrived(lighthouse, len(topics))) == [Subscribed(topic) for topic in sorted(topics)]
    return member


# --- frames


def test_frames_from_a_member_reach_the_lighthouse_intact_and_in_order(wire, lighthouse):
    member = wire.member()
    frames = [bytes([n % 256]) * (n * n) for n in range(100)] + [bytes(FRAME_BYTES_MAX), b"", b"end"]
    assert all(member.send(frame) for frame in frames)
    assert payloads(arrived(lighthouse, len(frames))) == frames


def test_replies_from_the_lighthouse_reach_the_member_intact_and_in_order(wire, lighthouse):
    member = wire.member()
    peer = introduce(lighthouse, member)
    frames = [bytes([n]) * (n * n) for n in range(50)] + [bytes(4 * FRAME_BYTES_MAX), b"", b"end"]
    assert all(lighthouse.send(peer, frame) for frame in frames)
    assert received(member, len(frames)) == frames


def test_each_member_has_its_own_peer_id_and_receives_only_its_own_replies(wire, lighthouse):
    members = [wire.member() for _ in range(5)]
    peers = [introduce(lighthouse, member) for member in members]
    assert len(set(peers)) == 5
    for n, peer in enumerate(peers):
        assert lighthouse.send(peer, b"for %d" % n)
        assert lighthouse.send(peer, b"end")
    assert [received(member, 2) for member in members] == [[b"for %d" % n, b"end"] for n in range(5)]


def test_a_member_keeps_its_peer_id_across_frames(wire, lighthouse):
    member = wire.member()
    assert {introduce(lighthouse, member) for _ in range(3)} == {introduce(lighthouse, member)}


def test_send_rejects_an_oversized_frame_and_the_connection_still_works(wire, lighthouse):
    member = wire.member()
    assert not member.send(bytes(FRAME_BYTES_MAX + 1))
    peer = introduce(lighthouse, member)
    assert not lighthouse.send(peer, bytes(ANSWER_BYTES_MAX + 1))
    assert lighthouse.send(peer, b"answer")
    assert received(member) == [b"answer"]


def test_frames_sent_before_the_lighthouse_starts_are_delivered_once_it_runs(wire):
    first = wire.lighthouse()
    first.close()
    member = wire.member()
    assert member.send(b"one")
    assert member.send(b"two")
    assert payloads(arrived(wire.lighthouse(), 2)) == [b"one", b"two"]


def test_a_member_reconnects_to_a_restarted_lighthouse_with_a_new_peer_id(wire):
    first = wire.lighthouse()
    member = listening(wire, first, b"train\0")
    before = introduce(first, member)
    first.close()
    second = wire.lighthouse()

    def resend_and_drain() -> set[Inbound]:
        """Poll and resend, as a real member does, because frames can be lost while it reconnects."""
        member.wait(0.01)
        member.send(b"hello")
        seen.update(second.drain(10))
        return seen

    seen: set[Inbound] = set()
    poll(resend_and_drain, lambda seen: Subscribed(b"train\0") in seen and len(seen) == 2)
    [frame] = seen - {Subscribed(b"train\0")}
    assert frame.payload == b"hello"
    assert frame.peer != before
    second.publish(b"train\0back")
    assert noticed(member) == [b"train\0back"]


def test_a_frame_sent_just_before_the_member_closes_arrives(wire, lighthouse):
    member = wire.member()
    member.send(b"obituary")
    member.close()
    assert payloads(arrived(lighthouse)) == [b"obituary"]


def test_a_frame_sent_just_before_the_lighthouse_closes_arrives(wire, lighthouse):
    member = wire.member()
    lighthouse.send(introduce(lighthouse, member), b"bye")
    lighthouse.close()
    assert received(member) == [b"bye"]


# --- unknown and reconnected peers


def test_send_to_an_unknown_peer_returns_false(lighthouse):
    assert not lighthouse.send(b"\0nope", b"x")
    assert not lighthouse.send(b"", b"x")


def test_send_to_a_closed_peer_returns_false(wire, lighthouse):
    member = wire.member()
    peer = introduce(lighthouse, member)
    member.close()
    assert not poll(lambda: lighthouse.send(peer, b"x"), lambda sent: not sent)


def test_peer_id_is_never_reused_after_a_member_closes_or_reconnects(wire, lighthouse):
    seen = set()
    for _ in range(20):
        member = wire.member()
        seen.add(introduce(lighthouse, member))
        member.close()
    member = wire.member()
    for _ in range(10):
        seen.add(introduce(lighthouse, member))
        member.reconnect()
    assert len(seen) == 30


def test_a_member_has_a_new_peer_id_after_reconnect(wire, lighthouse):
    member = wire.member()
    before = introduce(lighthouse, member)
    member.reconnect()
    after = introduce(lighthouse, member)
    assert after != before
    assert lighthouse.send(after, b"answer")
    assert received(member) == [b"answer"]
    assert not poll(lambda: lighthouse.send(before, b"x"), lambda sent: not sent)


def test_reconnect_restores_subscriptions(wire, lighthouse):
    member = listening(wire, lighthouse, b"train\0")
    member.reconnect()

    def publish_and_receive() -> list[bytes]:
        lighthouse.drain(10)
        lighthouse.publish(b"train\0again")
        member.wait(0.05)
        return member.notices(1)

    assert poll(publish_and_receive, bool) == [b"train\0again"]


# --- notifications


def test_a_subscriber_receives_the_frames_that_start_with_its_topic(wire, lighthouse):
    train = listening(wire, lighthouse, b"train\0")
    train2 = listening(wire, lighthouse, b"train2\0")
    for frame in (b"train2\0x", b"train\0y", b"train\0", b"train", b"other", b"train2\0end", b"train\0end"):
        lighthouse.publish(frame)
    assert noticed(train, 3) == [b"train\0y", b"train\0", b"train\0end"]
    assert noticed(train2, 2) == [b"train2\0x", b"train2\0end"]


def test_notification_reaches_a_subscriber_as_soon_as_the_lighthouse_has_seen_it_subscribe(wire, lighthouse):
    for n in range(20):
        topic = b"job%d\0" % n
        member = listening(wire, lighthouse, topic)
        lighthouse.publish(topic + b"notice")
        assert noticed(member) == [topic + b"notice"]


def test_notification_that_matches_several_of_a_members_topics_is_delivered_once(wire, lighthouse):
    member = listening(wire, lighthouse, b"a", b"ab")
    lighthouse.publish(b"abc")
    lighthouse.publish(b"a end")
    assert noticed(member, 2) == [b"abc", b"a end"]


def test_one_way_frames_of_a_subscribed_member_use_the_notification_connection(wire, lighthouse):
    member = wire.member()
    member.listen(lighthouse.notice_port, [b"topic"])
    assert arrived(lighthouse) == [Subscribed(b"topic")]
    assert member.send_one_way(b"one")
    assert member.send_one_way(b"two")
    assert arrived(lighthouse, 2) == [OneWayFrame(b"one"), OneWayFrame(b"two")]


def test_one_way_frames_of_a_member_without_subscriptions_use_the_main_connection(wire, lighthouse):
    member = wire.member()
    assert member.send_one_way(b"hello")
    (frame,) = arrived(lighthouse)
    assert isinstance(frame, Frame)
    assert frame.payload == b"hello"


def test_closing_a_member_unsubscribes_it_from_its_topics(wire, lighthouse):
    member = listening(wire, lighthouse, b"mine")
    member.close()
    assert arrived(lighthouse) == [Unsubscribed(b"mine")]


def test_lighthouse_gets_an_event_only_for_the_first_subscribe_and_last_unsubscribe_of_a_topic(
    wire, lighthouse
):
    first = listening(wire, lighthouse, b"shared\0", b"first")
    second = wire.member()
    second.listen(lighthouse.notice_port, [b"shared\0", b"second"])
    assert arrived(lighthouse) == [Subscribed(b"second")]
    first.close()
    assert arrived(lighthouse) == [Unsubscribed(b"first")]
    lighthouse.publish(b"shared\0still")
    assert noticed(second) == [b"shared\0still"]
    second.close()
    assert sorted(arrived(lighthouse, 2)) == [Unsubscribed(b"second"), Unsubscribed(b"shared\0")]


def test_a_second_listen_call_replaces_the_subscribed_topics(wire, lighthouse):
    member = listening(wire, lighthouse, b"old", b"kept")
    member.listen(lighthouse.notice_port, [b"kept", b"new"])
    assert sorted(arrived(lighthouse, 2)) == [Subscribed(b"new"), Unsubscribed(b"old")]
    for frame in (b"old", b"kept", b"new"):
        lighthouse.publish(frame)
    assert noticed(member, 2) == [b"kept", b"new"]


def test_subscribing_to_the_same_topic_again_causes_no_event_at_the_lighthouse(wire, lighthouse):
    member = listening(wire, lighthouse, b"same")
    member.listen(lighthouse.notice_port, [b"same"])
    member.listen(lighthouse.notice_port, [b"same", b"more"])
    assert arrived(lighthouse) == [Subscribed(b"more")]


def test_member_that_switches_to_another_notification_port_is_unsubscribed_from_the_old_port(
    wire, lighthouse
):
    member = listening(wire, lighthouse, b"mine")
    member.listen(1, [b"mine"])
    assert arrived(lighthouse) == [Unsubscribed(b"mine")]
    member.listen(lighthouse.notice_port, [b"mine"])
    assert arrived(lighthouse) == [Subscribed(b"mine")]


def test_a_member_without_subscriptions_receives_no_notifications(wire, lighthouse):
    member = wire.member()
    peer = introduce(lighthouse, member)
    lighthouse.publish(b"notice")
    lighthouse.send(peer, b"answer")
    assert received(member) == [b"answer"]
    assert member.notices(10) == []


# --- bounds


def test_reading_frames_replies_or_notifications_returns_at_most_the_requested_number(wire, lighthouse):
    member = listening(wire, lighthouse, b"")
    peer = introduce(lighthouse, member)
    for n in range(10):
        member.send(b"%d" % n)
        lighthouse.send(peer, b"answer %d" % n)
        lighthouse.publish(b"notice %d" % n)
    for wait, take, expected in (
        (lighthouse.wait, lambda count: payloads(lighthouse.drain(count)), b"%d"),
        (member.wait, member.receive, b"answer %d"),
        (member.wait, member.notices, b"notice %d"),
    ):
        portions = []

        def read_batch(wait=wait, take=take, portions=portions):
            wait(0.05)
            portions.append(take(3))
            return sum(map(len, portions))

        assert poll(read_batch, lambda count: count == 10) == 10
        assert max(map(len, portions)) <= 3
        assert [frame for portion in portions for frame in portion] == [expected % n for n in range(10)]
        assert take(0) == []


def test_reading_returns_an_empty_list_if_nothing_has_arrived(wire, lighthouse):
    member = wire.member()
    assert lighthouse.drain(10) == []
    assert member.receive(10) == []
    assert member.notices(10) == []


def test_send_returns_false_when_the_members_queue_is_full(wire, lighthouse):
    member = wire.member()
    introduce(lighthouse, member)
    frame = bytes(1 << 14)
    assert any(not member.send(frame) for _ in range(100_000))
    taken = arrived(lighthouse, 100)
    assert payloads(taken) == [frame] * 100
    assert poll(lambda: arrived(lighthouse, 50) and member.send(b"again"), bool)
    member.reconnect()  # Reconnecting discards the queued frames, so that close() does not wait to send them.


def test_member_that_does_not_read_does_not_block_replies_to_other_members(wire, lighthouse):
    non_reader, other = wire.member(), wire.member()
    non_reader_peer, other_peer = introduce(lighthouse, non_reader), introduce(lighthouse, other)
    frame = bytes(1 << 14)
    assert any(not lighthouse.send(non_reader_peer, frame) for _ in range(100_000))
    assert lighthouse.send(other_peer, b"you")
    assert received(other) == [b"you"]
    assert received(non_reader, 50) == [frame] * 50
    assert poll(lambda: received(non_reader, 50) and lighthouse.send(non_reader_peer, b"again"), bool)


def test_a_subscriber_that_does_not_read_blocks_no_other_subscriber(wire, lighthouse):
    non_reader = listening(wire, lighthouse, b"", b"deaf")
    reader = listening(wire, lighthouse, b"train\0")
    for _ in range(20_000):
        lighthouse.publish(b"train\0" + bytes(1 << 12))

    def publish_and_receive() -> list[bytes]:
        lighthouse.publish(b"train\0end")
        reader.wait(0.05)
        return reader.notices(100)

    assert poll(publish_and_receive, lambda notices: b"train\0end" in notices)
    assert len(non_reader.notices(20_000)) < 20_000


# --- waiting


def test_calling_wake_before_wait_makes_wait_return(lighthouse):
    lighthouse.wake()
    began = time.monotonic()
    lighthouse.wait(DEADLINE_S)
    assert time.monotonic() - began < DEADLINE_S / 2


def test_calling_wake_from_another_thread_interrupts_wait(lighthouse):
    began = time.monotonic()
    waiter = threading.Thread(target=lighthouse.wait, args=(DEADLINE_S,))
    waiter.start()
    lighthouse.wake()
    waiter.join()
    assert time.monotonic() - began < DEADLINE_S / 2


def test_repeated_wakes_do_not_block_or_produce_events(lighthouse):
    for _ in range(10_000):
        lighthouse.wake()
    lighthouse.wait(0)
    assert lighthouse.drain(10) == []


@pytest.mark.parametrize("timeout_s", [0, 0.0001, -1.0])
def test_wait_returns_for_a_zero_tiny_or_negative_timeout(wire, lighthouse, timeout_s):
    lighthouse.wait(timeout_s)
    assert wire.member().wait(timeout_s) == []


def test_members_wait_returns_those_of_the_given_file_descriptors_that_are_readable(wire, lighthouse):
    member = wire.member()
    reading, writing = os.pipe()
    idle, idle_writing = os.pipe()
    try:
        assert member.wait(0, (reading, idle)) == []
        os.write(writing, b"x")
        assert member.wait(DEADLINE_S, (reading, idle)) == [reading]
        assert member.wait(0, (idle,)) == []
        os.read(reading, 1)
        assert member.wait(0, [reading, idle]) == []
        os.close(writing)
        assert member.wait(DEADLINE_S, iter((idle, reading))) == [reading]
    finally:
        for fd in (reading, idle, idle_writing):
            os.close(fd)


# --- closing


def test_close_is_idempotent(wire, lighthouse):
    member = listening(wire, lighthouse, b"topic")
    introduce(lighthouse, member)
    for _ in range(3):
        member.close()
        lighthouse.close()


def test_a_wake_after_close_does_not_write_to_a_reused_descriptor(lighthouse):
    lighthouse.close()
    # The new sockets reuse the descriptor numbers that closing the lighthouse freed.
    pairs = [socket.socketpair() for _ in range(40)]
    ends = [end for pair in pairs for end in pair]
    lighthouse.wake()
    with selectors.DefaultSelector() as selector:
        for end in ends:
            selector.register(end, selectors.EVENT_READ)
        readable = selector.select(0)
    for end in ends:
        end.close()
    assert readable == []
