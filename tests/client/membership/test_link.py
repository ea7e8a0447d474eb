"""``Link``, the message socket between a trainer and its listener, tested on real socket pairs.

A listener is the process or thread that sends a trainer's heartbeats and receives failure notifications.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Iterator

import msgpack
import pytest

from procguard.client.membership import link as link_module
from procguard.client.membership.link import LENGTH, Link, ListenerLink, link_pair
from procguard.wire.listener_messages import (
    LINK,
    LINK_VERSION,
    LinkMessage,
    PeerNotices,
    Ready,
    StopListener,
    UncaughtError,
)
from tests.client.fakes import EPOCH, notice
from tests.harness.waiting import DEADLINE_S

Pair = tuple[Link, socket.socket]


@pytest.fixture
def pair() -> Iterator[Pair]:
    """Yield a link and the raw socket at its other end."""
    local, remote = link_pair()
    remote.settimeout(DEADLINE_S)
    link = Link(local, send_timeout_s=0.05)
    yield link, remote
    link.close()
    remote.close()


def framed(payload: bytes) -> bytes:
    return LENGTH.pack(len(payload)) + payload


def numbered_messages(count: int) -> list[LinkMessage]:
    return [UncaughtError(f"message {number}") for number in range(count)]


def receive_messages(link: Link, count_max: int) -> list[LinkMessage]:
    """Receive until the link closes or ``count_max`` messages have arrived. Fail after ``DEADLINE_S``."""
    deadline, received = time.monotonic() + DEADLINE_S, list[LinkMessage]()
    while len(received) < count_max and (messages := link.receive()) is not None:
        assert time.monotonic() < deadline, f"only {len(received)} messages arrived"
        received += messages
    return received


def test_messages_arrive_in_order() -> None:
    local, remote = link_pair()
    near, far = Link(local), Link(remote)
    sent: list[LinkMessage] = [Ready(), PeerNotices(EPOCH, (notice("b"),)), StopListener()]
    for message in sent:
        assert near.send(message)
    assert far.receive() == sent
    near.close()
    assert far.receive() is None
    assert not far.send(Ready())
    far.close()


def test_a_message_is_reassembled_from_partial_reads(pair: Pair) -> None:
    link, far = pair
    first, second = (framed(LINK.encode(message)) for message in (UncaughtError("in pieces"), Ready()))
    for piece in (first[:3], first[3:9]):
        far.sendall(piece)
        assert link.receive() == []
    far.sendall(first[9:] + second)
    assert link.receive() == [UncaughtError("in pieces"), Ready()]


def test_a_partial_message_from_a_closed_peer_is_dropped(pair: Pair) -> None:
    link, far = pair
    far.sendall(framed(LINK.encode(UncaughtError("never finished")))[:-3])
    far.close()
    assert link.receive() == []
    assert link.receive() is None


@pytest.mark.parametrize(
    "garbage",
    [
        b"\xc1",  # a byte that msgpack reserves
        msgpack.packb("a word"),
        msgpack.packb([LINK_VERSION + 1, 32]),
        msgpack.packb([LINK_VERSION, 99]),
        msgpack.packb([LINK_VERSION, 3, 7]),
    ],
)
def test_an_invalid_frame_closes_the_link(pair: Pair, garbage: bytes) -> None:
    link, far = pair
    far.sendall(framed(garbage))
    assert link.receive() is None


def test_receiving_a_length_prefix_above_the_size_limit_closes_the_link(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(link_module, "FRAME_BYTES_MAX", 1_000)
    local, remote = link_pair()
    link = Link(local)
    remote.sendall(LENGTH.pack(2_000))
    assert link.receive() is None
    link.close()
    remote.close()


def test_a_send_timeout_closes_the_link_on_both_sides(pair: Pair) -> None:
    """A timed-out send may have written part of a message, which would corrupt all later messages."""
    link, far = pair
    message = UncaughtError("x" * 4000)
    assert not all(link.send(message) for _ in range(100_000)), "the socket buffer never filled"
    assert link.receive() is None
    assert set(receive_messages(Link(far), 100_000)) == {message}


def test_on_a_closed_link_send_returns_false_and_receive_returns_none() -> None:
    local, remote = link_pair()
    remote.close()
    link = Link(local)
    link.close()
    assert not link.send(Ready())
    assert link.receive() is None


def test_messages_sent_concurrently_by_several_threads_all_arrive_intact() -> None:
    local, remote = link_pair()
    near, far = Link(local), Link(remote)
    sent = numbered_messages(200)
    senders = [threading.Thread(target=lambda: [near.send(message) for message in sent]) for _ in range(3)]
    for sender in senders:
        sender.start()
    received = receive_messages(far, 600)
    for sender in senders:
        sender.join()
    assert sorted(received) == sorted(3 * sent)
    near.close()
    far.close()


def test_link_sockets_are_not_inherited_by_child_programs() -> None:
    ends = link_pair()
    for end in ends:
        assert not os.get_inheritable(end.fileno())
        end.close()


def test_a_listeners_sends_neither_block_nor_lose_messages_while_the_trainer_is_not_reading():
    local, remote = link_pair()
    listener, trainer = ListenerLink(local), Link(remote)
    sent = [UncaughtError(f"{number:0999}") for number in range(2000)]
    assert all(map(listener.send, sent))
    assert receive_messages(trainer, len(sent)) == sent
    listener.close()
    trainer.close()
