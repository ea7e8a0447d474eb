"""The ZeroMQ transports of the lighthouse (the quorum server) and of its clients, called members.

The lighthouse listens on two ports. Members send frames (encoded messages) to the main port, and subscribe by
topic to failure notifications on the notice port. The lighthouse's transport reports incoming frames,
subscriptions and failed handshakes to its caller as events.
"""

from __future__ import annotations

import errno
import random
import signal
import socket
import struct
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress

import pytest
import zmq

from procguard.errors import UsageError
from procguard.transport.base import Frame, HandshakeFailed, Inbound, OneWayFrame, Subscribed, Unsubscribed
from procguard.transport.zmq import member_transport, sockets
from procguard.transport.zmq.handshakes import HandshakeTracker
from procguard.transport.zmq.lighthouse_transport import ZmqLighthouseTransport
from procguard.transport.zmq.member_transport import ZmqMemberTransport
from procguard.transport.zmq.notice_sockets import SOCKETS_COUNT
from procguard.transport.zmq.sockets import SUBSCRIPTION_BYTES_MAX, WAIT_S_MAX, milliseconds
from procguard.wire.messages import FRAME_BYTES_MAX
from tests.harness.ports import reserve_ports
from tests.harness.waiting import DEADLINE_S


@pytest.fixture
def lighthouse() -> Iterator[ZmqLighthouseTransport]:
    opened = ZmqLighthouseTransport("127.0.0.1", 0)
    yield opened
    opened.close()


@pytest.fixture
def member(lighthouse: ZmqLighthouseTransport) -> Iterator[ZmqMemberTransport]:
    opened = ZmqMemberTransport("127.0.0.1", lighthouse.port)
    yield opened
    opened.close()


@pytest.fixture
def raw_socket() -> Iterator[Callable[..., zmq.Socket]]:
    """Yield a factory for raw ZeroMQ sockets that ignore ProcGuard's protocol."""
    context = zmq.Context()
    kept: list[zmq.Socket] = []  # garbage collection would close them

    def connect(kind: int, port: int, **options: object) -> zmq.Socket:
        opened = context.socket(kind)
        for name, value in options.items():
            setattr(opened, name, value)
        opened.connect(f"tcp://127.0.0.1:{port}")
        kept.append(opened)
        return opened

    yield connect
    context.destroy(linger=0)


def arrived(
    lighthouse: ZmqLighthouseTransport, wanted: Inbound | type, events_per_read: int = 100
) -> list[Inbound]:
    """Collect the lighthouse's events until one equals ``wanted`` or is an instance of it."""
    found: list[Inbound] = []
    deadline = time.monotonic() + DEADLINE_S
    while not any(at == wanted or (isinstance(wanted, type) and isinstance(at, wanted)) for at in found):
        assert time.monotonic() < deadline, f"no {wanted} among {found}"
        lighthouse.wait(0.1)
        found.extend(lighthouse.drain(events_per_read))
    return found


def several(lighthouse: ZmqLighthouseTransport, wanted: type, count: int) -> list[Inbound]:
    """Collect the lighthouse's events until there are at least ``count``."""
    found: list[Inbound] = []
    while len(found) < count:
        found += arrived(lighthouse, wanted)
    return found


def introduce(lighthouse: ZmqLighthouseTransport, member: ZmqMemberTransport) -> bytes:
    """Send a frame from the member, and return the routing ID under which the lighthouse receives it."""
    member.send(b"it is me")
    found: list[Inbound] = []
    while not (mine := [at.peer for at in found if isinstance(at, Frame) and at.payload == b"it is me"]):
        found += arrived(lighthouse, Frame)
    return mine[0]


def run(script: str) -> str:
    """Run a script in a subprocess and return its output. Fail if it hangs on exit."""
    warnings = "-Werror", "-Wignore:This process:DeprecationWarning"  # some scripts fork next to threads
    done = subprocess.run(
        [sys.executable, *warnings, "-c", textwrap.dedent(script)],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


# --- addresses and ports


@pytest.fixture
def free_port() -> int:
    return reserve_ports()


def test_the_notice_port_is_the_main_port_plus_one(free_port):
    lighthouse = ZmqLighthouseTransport("127.0.0.1", free_port)
    assert (lighthouse.port, lighthouse.notice_port) == (free_port, free_port + 1)
    lighthouse.close()


def test_the_port_in_use_error_names_the_port_and_suggests_a_fix(lighthouse):
    with pytest.raises(UsageError, match=rf"port {lighthouse.port} on 127\.0\.0\.1 is in use.*--port"):
        ZmqLighthouseTransport("127.0.0.1", lighthouse.port)


def test_the_port_in_use_error_names_the_ephemeral_port_range_only_if_the_port_is_in_it(
    tmp_path, monkeypatch, free_port
):
    monkeypatch.setattr(sockets, "EPHEMERAL_PORTS_FILE", tmp_path / "range")
    reported = {}
    for first in (free_port, free_port + 1):
        (tmp_path / "range").write_text(f"{first}\t{first + 9}\n")
        with socket.create_server(("127.0.0.1", free_port)), pytest.raises(UsageError) as caught:
            ZmqLighthouseTransport("127.0.0.1", free_port)
        reported[first - free_port] = str(caught.value)
    assert f"{free_port} to {free_port + 9}" in reported[0]
    assert "outside" not in reported[1]


def test_a_notice_port_in_use_raises_an_error_and_the_main_port_is_released(free_port):
    with socket.create_server(("127.0.0.1", free_port + 1)):
        with pytest.raises(UsageError, match=rf"port {free_port + 1} on 127\.0\.0\.1 is in use"):
            ZmqLighthouseTransport("127.0.0.1", free_port)
        socket.create_server(("127.0.0.1", free_port)).close()


@pytest.mark.parametrize(
    "bind_address", ["192.0.2.1", "no-such-interface", "", "a" * 300, "a b", "127.0.0.1:80"]
)
def test_the_lighthouse_rejects_a_non_local_or_malformed_bind_address(bind_address):
    with pytest.raises(UsageError, match="--bind"):
        ZmqLighthouseTransport(bind_address, 0)


@pytest.mark.parametrize("port", [-1, 65535, 65536, 1 << 40])
def test_the_lighthouse_rejects_an_out_of_range_port(port):
    with pytest.raises(UsageError, match=r"--port"):
        ZmqLighthouseTransport("127.0.0.1", port)


@pytest.mark.parametrize("host", ["", "[]", "a b", "host/path"])
def test_a_member_rejects_an_empty_or_malformed_lighthouse_host_name(host):
    with pytest.raises(UsageError, match="cannot connect to"):
        ZmqMemberTransport(host, 29510)


@pytest.mark.parametrize(
    ("bind_address", "host"),
    [
        ("127.0.0.1", "localhost"),
        ("localhost", "localhost"),
        ("*", "127.0.0.1"),
        ("0.0.0.0", "127.0.0.1"),
        ("::1", "::1"),
        ("[::1]", "[::1]"),
        ("*", "::1"),
        ("::", "127.0.0.1"),
    ],
)
def test_a_member_reaches_both_lighthouse_ports_by_host_name_ipv4_or_ipv6(bind_address, host):
    if ":" in bind_address + host and not _has_ipv6():
        pytest.skip("no IPv6 here")
    lighthouse = ZmqLighthouseTransport(bind_address, 0)
    member = ZmqMemberTransport(host, lighthouse.port)
    try:
        introduce(lighthouse, member)
        member.listen(lighthouse.notice_port, [b"topic"])
        arrived(lighthouse, Subscribed(b"topic"))
    finally:
        member.close()
        lighthouse.close()


def _has_ipv6() -> bool:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


def test_a_member_that_connects_by_host_name_reaches_the_lighthouse_after_each_reconnect(lighthouse):
    member = ZmqMemberTransport("localhost", lighthouse.port)
    try:
        for _ in range(3):
            peer = introduce(lighthouse, member)
            member.reconnect()
        for _ in range(3):
            peer = introduce(lighthouse, member)
            lighthouse.send(peer, b"answer")
            assert member.wait(DEADLINE_S) == []
            assert member.receive(1) == [b"answer"]
            member.reconnect()
    finally:
        member.close()


def test_members_keep_reconnecting_over_ipv4_once_the_lighthouse_has_replied_over_ipv4(lighthouse):
    """A member alternates between IPv4 and IPv6 only until its process has received a reply."""
    one = ZmqMemberTransport("localhost", lighthouse.port)
    lighthouse.send(introduce(lighthouse, one), b"answer")
    one.wait(DEADLINE_S)
    assert one.receive(1) == [b"answer"]
    with closing(one), closing(ZmqMemberTransport("localhost", lighthouse.port)) as other:
        for member in (one, other, one, other):
            member.reconnect()
            assert member._dealer.get(zmq.IPV6) == 0


def test_a_new_member_tries_ipv6_first_if_the_lighthouse_previously_replied_over_ipv6(
    lighthouse, monkeypatch
):
    monkeypatch.setitem(member_transport.answered_over_ipv6, ("localhost", lighthouse.port), True)
    with closing(ZmqMemberTransport("localhost", lighthouse.port)) as member:
        assert member._dealer.get(zmq.IPV6) == 1


def test_a_member_that_receives_its_own_frame_drops_it_and_reconnects(lighthouse, member):
    """An echoed frame indicates that the member's TCP socket is connected to itself.

    This can happen when connecting to a local ephemeral port on which nothing listens.
    """
    peer = introduce(lighthouse, member)
    assert lighthouse.send(peer, b"it is me")
    member.wait(DEADLINE_S)
    assert member.receive(1) == []
    assert introduce(lighthouse, member) != peer


def test_reconnect_keeps_the_old_connection_until_a_file_descriptor_is_available(
    lighthouse, member, monkeypatch
):
    def raise_too_many_open_files(*_):
        raise zmq.ZMQError(errno.EMFILE)

    peer = introduce(lighthouse, member)
    with monkeypatch.context() as patch:
        patch.setattr(member_transport, "open_socket", raise_too_many_open_files)
        member.reconnect()
        member.listen(lighthouse.notice_port, [b"topic"])
        assert introduce(lighthouse, member) == peer
        assert member.notices(1) == []
    member.reconnect()
    arrived(lighthouse, Subscribed(b"topic"))
    assert introduce(lighthouse, member) != peer


def test_a_member_out_of_file_descriptors_does_not_crash_while_the_lighthouse_is_down():
    """The member must keep retrying, although libzmq can abort a process that runs out of descriptors."""
    script = """
        import os, resource, zmq
        from contextlib import suppress
        from procguard.transport.zmq.lighthouse_transport import ZmqLighthouseTransport
        from procguard.transport.zmq.member_transport import ZmqMemberTransport
        lighthouse = ZmqLighthouseTransport("127.0.0.1", 0)
        member = ZmqMemberTransport("127.0.0.1", lighthouse.port)
        monitor = member._dealer.get_monitor_socket(zmq.EVENT_CONNECT_RETRIED)
        member.send(b"it is me")
        lighthouse.wait(30.0)
        lighthouse.close()
        resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))
        with suppress(OSError):
            while True:
                os.dup(0)
        while monitor.poll(0):
            monitor.recv_multipart()
        for _ in range(3):
            assert monitor.poll(30_000)
            monitor.recv_multipart()
        print("lives", flush=True)
        os._exit(0)
    """
    assert run(script) == "lives\n"


def test_a_member_with_an_unresolvable_lighthouse_host_sends_and_reconnects_without_raising():
    member = ZmqMemberTransport("no-such-host.invalid", 29510)
    assert member.send(b"x")
    member.listen(29511, [b"topic"])
    assert member.wait(0.05) == []
    member.reconnect()
    assert member.receive(1) == []
    member.close()


# --- misbehaving peers ---------------


def test_frames_from_a_peer_that_sets_its_own_routing_id_are_dropped(lighthouse, member, raw_socket):
    for chosen in (b"me", b"\0", b"\0abc", b"\0abcde"):
        raw_socket(zmq.DEALER, lighthouse.port, routing_id=chosen).send(b"chosen")
    plain = raw_socket(zmq.DEALER, lighthouse.port)
    plain.send(b"plain")
    assert [at.payload for at in arrived(lighthouse, Frame)] == [b"plain"]
    assert lighthouse.drain(100) == []


def test_a_client_that_copies_a_members_routing_id_cannot_send_or_receive_as_that_member(
    lighthouse, member, raw_socket
):
    peer = introduce(lighthouse, member)
    thief = raw_socket(zmq.DEALER, lighthouse.port, routing_id=peer)
    thief.send(b"stolen")
    member.send(b"mine")
    assert arrived(lighthouse, Frame) == [Frame(peer, b"mine")]
    lighthouse.send(peer, b"answer")
    assert member.wait(DEADLINE_S) == []
    assert member.receive(10) == [b"answer"]
    assert not thief.poll(0)


@pytest.mark.parametrize("events_per_read", [1, 2, 3, 100])
def test_the_lighthouse_drops_multipart_messages_without_losing_single_part_messages(
    lighthouse, member, raw_socket, events_per_read
):
    peer = introduce(lighthouse, member)
    misbehaving = raw_socket(zmq.DEALER, lighthouse.port)
    for parts in range(2, 30):
        misbehaving.send_multipart([b"part", peer, b"forged"] * parts)
        misbehaving.send_multipart([b"part", peer] * parts)
        misbehaving.send(b"single")
        member.send(b"%d" % parts)
    member.send(b"end")
    misbehaving.send(b"rude end")
    found: list[Inbound] = []
    while len(found) < 28 * 2 + 2:
        found += arrived(lighthouse, Frame, events_per_read)
    assert [at.payload for at in found if at.peer == peer] == [b"%d" % n for n in range(2, 30)] + [b"end"]
    assert [at.payload for at in found if at.peer != peer] == [b"single"] * 28 + [b"rude end"]


def test_a_member_drops_a_multipart_reply_and_receives_the_next_single_part_reply():
    context = zmq.Context()
    router = context.socket(zmq.ROUTER)
    member = ZmqMemberTransport("127.0.0.1", router.bind_to_random_port("tcp://127.0.0.1"))
    try:
        member.send(b"hello")
        peer, _ = router.recv_multipart()
        router.send_multipart([peer, b"two", b"parts"])
        router.send_multipart([peer, b"one"])
        frames: list[bytes] = []
        while not frames:
            member.wait(DEADLINE_S)
            frames = member.receive(10)
        assert frames == [b"one"]
    finally:
        member.close()
        context.destroy(linger=0)


def test_a_topic_with_many_subscribers_causes_one_subscribe_and_one_unsubscribe_event(lighthouse, raw_socket):
    """The notice port spreads subscribers over several sockets, which must not each report the topic."""
    listeners = [raw_socket(zmq.XSUB, lighthouse.notice_port, linger=0) for _ in range(3 * SOCKETS_COUNT)]
    for n, listener in enumerate(listeners):
        listener.send(b"\1shared")
        listener.send(b"\1own %d" % n)
    own = {Subscribed(b"own %d" % n) for n in range(len(listeners))}
    reported = several(lighthouse, Subscribed, 1 + len(listeners))
    assert sorted(reported) == sorted([Subscribed(b"shared"), *own])
    assert len(lighthouse._notices._subscribers) == 1 + len(listeners)
    assert lighthouse._notices._subscribers[b"shared"] > 1, "the subscribers are spread over sockets"

    lighthouse.publish(b"shared: news")
    assert all(listener.poll(DEADLINE_S * 1000) for listener in listeners)
    for listener in listeners:
        listener.close()
    reported = several(lighthouse, Unsubscribed, 1 + len(listeners))
    assert sorted(reported) == sorted([Unsubscribed(b"shared"), *(Unsubscribed(one.topic) for one in own)])
    assert not lighthouse._notices._subscribers


@pytest.mark.parametrize("events_per_read", [1, 100])
def test_a_queued_frame_is_reported_before_the_disconnect_of_its_sender(lighthouse, member, events_per_read):
    member.listen(lighthouse.notice_port, (b"topic",))
    arrived(lighthouse, Subscribed(b"topic"))
    peer = introduce(lighthouse, member)
    member.send(b"last heartbeat")
    assert lighthouse._router.poll(DEADLINE_S * 1000)
    member.close()
    found, deadline = [], time.monotonic() + DEADLINE_S
    while Unsubscribed(b"topic") not in found:
        assert time.monotonic() < deadline
        lighthouse.wait(0.1)
        lighthouse._ready.pop(lighthouse._router, None)  # as if the frame had arrived just after the poll
        batch = lighthouse.drain(events_per_read)
        assert len(batch) <= events_per_read
        found += batch
    assert found == [Frame(peer, b"last heartbeat"), Unsubscribed(b"topic")]


def test_an_oversized_frame_cuts_off_its_sender_without_affecting_other_members(
    lighthouse, member, raw_socket
):
    """The lighthouse receives neither the oversized frame nor the next frame from the same sender."""
    misbehaving = raw_socket(zmq.DEALER, lighthouse.port)
    misbehaving.send(bytes(FRAME_BYTES_MAX + 1))
    misbehaving.send(b"after")
    peer = introduce(lighthouse, member)
    member.send(b"still here")
    assert [at for at in arrived(lighthouse, Frame) if isinstance(at, Frame)] == [Frame(peer, b"still here")]


def test_the_notice_port_drops_multipart_messages_and_accepts_single_part_messages(lighthouse, raw_socket):
    misbehaving = raw_socket(zmq.XSUB, lighthouse.notice_port)
    misbehaving.send_multipart([b"hello", b"there"])
    misbehaving.send_multipart([b"one", b"two", b"three"])
    misbehaving.send(b"")
    misbehaving.send(b"\2")
    misbehaving.send(b"\1topic")
    assert arrived(lighthouse, Subscribed) == [OneWayFrame(b""), OneWayFrame(b"\2"), Subscribed(b"topic")]
    misbehaving.close(linger=0)
    assert arrived(lighthouse, Unsubscribed) == [Unsubscribed(b"topic")]


def test_the_lighthouse_ignores_a_subscription_whose_topic_exceeds_the_size_limit(lighthouse, raw_socket):
    misbehaving = raw_socket(zmq.SUB, lighthouse.notice_port)
    misbehaving.subscribe(b"x" * (SUBSCRIPTION_BYTES_MAX + 1))
    fair = raw_socket(zmq.SUB, lighthouse.notice_port)
    fair.subscribe(b"y" * (SUBSCRIPTION_BYTES_MAX // 2))
    assert arrived(lighthouse, Subscribed) == [Subscribed(b"y" * (SUBSCRIPTION_BYTES_MAX // 2))]


GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01NULL" + bytes(16 + 1 + 31)
READY = b"\x04\x1c\x05READY\x0bSocket-Type\0\0\0\x06DEALER"


@pytest.mark.parametrize(
    "handshake_prefix", [b"", GREETING, GREETING + READY], ids=["raw", "greeted", "ready"]
)
def test_a_member_can_still_connect_after_both_lighthouse_ports_receive_random_bytes(
    lighthouse, handshake_prefix
):
    rng = random.Random(3)
    for _ in range(30):
        for port in (lighthouse.port, lighthouse.notice_port):
            with socket.create_connection(("127.0.0.1", port), timeout=DEADLINE_S) as client:
                with suppress(ConnectionError):
                    client.sendall(handshake_prefix + rng.randbytes(rng.randrange(200)))
                lighthouse.drain(100)
    member = ZmqMemberTransport("127.0.0.1", lighthouse.port)
    member.listen(lighthouse.notice_port, [b"topic"])
    arrived(lighthouse, Subscribed(b"topic"))
    introduce(lighthouse, member)
    member.close()


def test_sending_one_large_reply_to_many_peers_does_not_copy_it_for_each_peer():
    """Sending the same 16 MiB to 16 peers must increase the lighthouse's RSS by less than 64 MiB."""
    output = run(
        f"""
        import resource, socket
        from pathlib import Path
        from procguard.transport.zmq.lighthouse_transport import ZmqLighthouseTransport

        def mebibytes():
            return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize() >> 20

        lighthouse = ZmqLighthouseTransport("127.0.0.1", 0)
        opened, peers = [], []
        for _ in range(16):
            opened.append(socket.create_connection(("127.0.0.1", lighthouse.port)))
            opened[-1].sendall({GREETING + READY})
            while b"READY" not in opened[-1].recv(1000):
                pass
            opened[-1].sendall(bytes([0, 1, 0]))  # a frame
        while len(peers) < len(opened):
            lighthouse.wait(1.0)
            peers += [frame.peer for frame in lighthouse.drain(100)]
        answer, before = b"x" * (16 << 20), mebibytes()
        sent = [lighthouse.send(peer, answer) for peer in peers]
        print(all(sent), mebibytes() - before < 64)
        [each.close() for each in opened]
        lighthouse.close()
        """
    )
    assert output == "True True\n"


@pytest.mark.parametrize(
    "request_bytes",
    [
        b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"POST /v1/heartbeat HTTP/1.1\r\nContent-Length: 4000\r\n\r\n" + b"x" * 4000,
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(500),
        bytes(1000),
    ],
    ids=["http", "http-long", "grpc", "tls", "zeros"],
)
def test_a_non_zeromq_client_is_disconnected_and_reported_as_a_failed_handshake(lighthouse, request_bytes):
    with socket.create_connection(("127.0.0.1", lighthouse.port), timeout=DEADLINE_S) as client:
        client.sendall(request_bytes)
        [failed] = arrived(lighthouse, HandshakeFailed)
        assert "HTTP or gRPC client" in failed.text
        assert f"port {lighthouse.port}" in failed.text
        with suppress(ConnectionError):
            while client.recv(100):  # read libzmq's greeting until the lighthouse closes the connection
                pass


def test_a_client_that_disconnects_without_sending_is_reported_as_a_likely_health_check(lighthouse):
    socket.create_connection(("127.0.0.1", lighthouse.port)).close()
    [failed] = arrived(lighthouse, HandshakeFailed)
    assert "health check" in failed.text


def test_a_subscriber_that_connects_to_the_main_port_is_reported_as_a_failed_handshake(
    lighthouse, raw_socket
):
    raw_socket(zmq.SUB, lighthouse.port).subscribe(b"")
    # The error text depends on which side disconnects first, so check only that it names the port.
    [failed] = arrived(lighthouse, HandshakeFailed)
    assert f"port {lighthouse.port}" in failed.text


def test_short_lived_members_are_not_reported_as_failed_handshakes(lighthouse):
    found: list[Inbound] = []
    for _ in range(20):
        member = ZmqMemberTransport("127.0.0.1", lighthouse.port)
        member.send(b"hello")
        found += arrived(lighthouse, Frame)
        lighthouse.send(found[-1].peer, b"answer")
        member.wait(DEADLINE_S)  # a reply proves that the member has completed the handshake too
        member.close()
    assert [type(at) for at in found] == [Frame] * 20


def encode_monitor_event(event: zmq.Event, value: int) -> bytes:
    """Encode an event as a ZeroMQ socket monitor does."""
    return struct.pack("=Hi", event, value)


def test_the_handshake_tracker_reports_each_failed_handshake_once_with_its_likely_cause():
    """The tracker is fed simulated ZeroMQ socket monitor events. Successful handshakes are not reported."""
    handshakes = HandshakeTracker(29510, 29511)

    def errors_reported_for(*events: tuple[zmq.Event, int]) -> list[str]:
        return [
            text for text in (handshakes.on_event(encode_monitor_event(*event)) for event in events) if text
        ]

    accepted, succeeded, ended = (
        zmq.EVENT_ACCEPTED,
        zmq.EVENT_HANDSHAKE_SUCCEEDED,
        zmq.EVENT_DISCONNECTED,
    )
    failed, refused = zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL, zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    assert errors_reported_for((accepted, 7), (succeeded, 0), (ended, 7)) == []
    [text] = errors_reported_for((accepted, 7), (failed, errno.EAGAIN), (ended, 7))
    assert "5 s without a handshake" in text
    [text] = errors_reported_for((accepted, 7), (failed, errno.EPIPE), (ended, 7))
    assert "before its handshake" in text
    [text] = errors_reported_for((accepted, 7), (refused, 0x11000002), (ended, 7))
    assert "it has a key" in text
    [text] = errors_reported_for((accepted, 7), (accepted, 8), (ended, 7), (succeeded, 0), (ended, 8))
    assert "HTTP" in text
    assert errors_reported_for((accepted, 7), (accepted, 8), (succeeded, 0), (ended, 7), (ended, 8)) == []


# --- processes, threads, signals


def test_calling_wake_from_a_signal_handler_makes_a_blocked_wait_call_return_early(lighthouse):
    before = signal.signal(signal.SIGALRM, lambda *_: lighthouse.wake())
    began = time.monotonic()
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.05)
        lighthouse.wait(DEADLINE_S)
    finally:
        signal.signal(signal.SIGALRM, before)
    assert time.monotonic() - began < DEADLINE_S / 2


def test_closing_or_garbage_collecting_a_transport_in_a_forked_child_does_not_affect_the_parent():
    output = run(
        """
        import os, sys, warnings
        from procguard.transport.zmq.lighthouse_transport import ZmqLighthouseTransport
        from procguard.transport.zmq.member_transport import ZmqMemberTransport
        lighthouse = ZmqLighthouseTransport("127.0.0.1", 0)
        member = ZmqMemberTransport("127.0.0.1", lighthouse.port)
        member.listen(lighthouse.notice_port, [b"t"])
        for way in ("close", "collect"):
            child = os.fork()
            if child == 0:
                warnings.simplefilter("ignore", ResourceWarning)  # the sockets are the parent's
                if way == "close":
                    member.close()
                    lighthouse.close()
                sys.exit(0)
            assert os.waitpid(child, 0)[1] == 0
            member.send(b"after " + way.encode())
            found = []
            while not any(way.encode() in at[-1] for at in found):
                lighthouse.wait(1)
                found += lighthouse.drain(10)
        member.close()
        lighthouse.close()
        print("ok")
        """
    )
    assert output == "ok\n"


def test_a_forked_child_does_not_keep_the_parents_tcp_sockets_open():
    """A listening socket left open in the child would take connections meant for a restarted lighthouse."""
    output = run(
        """
        import os, socket, stat
        from procguard.transport.zmq.lighthouse_transport import ZmqLighthouseTransport
        from procguard.transport.zmq.member_transport import ZmqMemberTransport
        lighthouse = ZmqLighthouseTransport("127.0.0.1", 0)
        member = ZmqMemberTransport("127.0.0.1", lighthouse.port)
        member.listen(lighthouse.notice_port, [b"t"])
        while not lighthouse.drain(10):
            lighthouse.wait(1)
        if os.fork():
            os.wait()
            os._exit(0)
        for fd in map(int, os.listdir("/proc/self/fd")):
            try:
                if stat.S_ISSOCK(os.fstat(fd).st_mode):
                    held = socket.socket(fileno=fd)
                    if held.family in (socket.AF_INET, socket.AF_INET6):
                        print(held, flush=True)
                    held.detach()
            except OSError:
                pass
        os._exit(0)
        """
    )
    assert output == ""


def test_a_process_exits_even_if_its_transports_are_not_closed():
    run(
        """
        import warnings
        from procguard.transport.zmq.lighthouse_transport import ZmqLighthouseTransport
        from procguard.transport.zmq.member_transport import ZmqMemberTransport
        warnings.simplefilter("ignore", ResourceWarning)
        lighthouse = ZmqLighthouseTransport("127.0.0.1", 0)
        nobody = ZmqMemberTransport("127.0.0.1", 1)
        unknown = ZmqMemberTransport("no-such-host.invalid", 29510)
        for member in (nobody, unknown):
            member.listen(1, [b"t"])
            member.send(b"x")
        """
    )


def test_closing_a_member_with_unsent_frames_does_not_hang_if_the_lighthouse_is_unreachable():
    with socket.create_server(("127.0.0.1", 0)) as mute:
        for port in (mute.getsockname()[1], 1):
            member = ZmqMemberTransport("127.0.0.1", port)
            member.listen(port, [b"t"])
            member.send(b"last words")
            began = time.monotonic()
            member.close()
            assert time.monotonic() - began < DEADLINE_S / 2


def test_the_lighthouse_transport_raises_its_soft_limit_of_open_files():
    output = run(
        """
        import resource
        from procguard.transport.zmq.lighthouse_transport import ZmqLighthouseTransport
        hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (100, hard))
        ZmqLighthouseTransport("127.0.0.1", 0).close()
        soft, unchanged = resource.getrlimit(resource.RLIMIT_NOFILE)
        print(soft == min(hard, 65536) if hard >= 0 else soft == 65536, unchanged == hard)
        """
    )
    assert output == "True True\n"


def test_the_lighthouse_reports_low_file_descriptors_once_per_shortage():
    """The event is not repeated while the shortage lasts, but is emitted again for a later shortage."""
    output = run(
        """
        import os, resource
        from procguard.transport.base import DescriptorsLow
        from procguard.transport.zmq import lighthouse_transport
        resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))
        lighthouse_transport.FD_CHECK_INTERVAL_S = 0.0
        lighthouse = lighthouse_transport.ZmqLighthouseTransport("127.0.0.1", 0)
        def told():
            return [tuple(at) for at in lighthouse.drain(9) if isinstance(at, DescriptorsLow)]
        print(told())
        while (last := os.dup(1)) < 93:
            pass
        print(told(), told())
        os.close(last)
        os.closerange(50, 94)
        print(told())
        while os.dup(1) < 99:
            pass
        print(told())
        lighthouse.close()
        """
    )
    assert output == "[]\n[(94, 100)] []\n[]\n[(100, 100)]\n"


def test_importing_the_transports_loads_only_the_expected_procguard_modules():
    """The import must also not load asyncio, psutil or numpy."""
    output = run(
        """
        import sys
        import procguard.transport.zmq.member_transport
        ours = {name for name in sys.modules if name.startswith("procguard.")}
        print(sorted(ours))
        print(sorted({"asyncio", "psutil", "numpy", "zmq.asyncio"} & set(sys.modules)))
        """
    )
    ours, heavy = output.splitlines()
    parts = ("after_fork", "handshakes", "keys", "member_transport", "sockets")
    transport = (
        "transport",
        "transport.address_file",
        "transport.zmq",
        *(f"transport.zmq.{part}" for part in parts),
    )
    helpers = ("progress", "signals")
    system = ("system", *(f"system.{part}" for part in helpers))
    wire = [
        f"wire.{part}"
        for part in (
            "account_messages",
            "check_messages",
            "diagnosis_messages",
            "feed_messages",
            "legacy",
            "messages",
            "messages.fields",
            "messages.membership",
            "messages.notices",
            "messages.quorum",
            "node_list_messages",
            "outcome_messages",
            "protocol",
            "recovery_messages",
            "rendezvous_messages",
            "snapshot_messages",
        )
    ]
    assert ours == str([f"procguard.{each}" for each in ("errors", *system, *transport, "wire", *wire)])
    assert heavy == "[]"


def test_a_wait_timeout_is_rounded_up_to_milliseconds_and_capped():
    assert [milliseconds(at) for at in (-1.0, 0.0, 1e-9, 0.0003, 0.0011, 2.0)] == [0, 0, 1, 1, 2, 2000]
    assert milliseconds(float("inf")) == WAIT_S_MAX * 1000


def test_wait_on_the_lighthouse_transport_returns_early_when_a_member_sends_a_frame(lighthouse, member):
    member.send(b"x")
    began = time.monotonic()
    lighthouse.wait(DEADLINE_S)
    assert time.monotonic() - began < DEADLINE_S / 2
