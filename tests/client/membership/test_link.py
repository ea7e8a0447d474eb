"""The trainer-listener link delivers complete messages or reports that it is closed."""

from __future__ import annotations

import os
import socket
import threading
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
    Stop,
    UncaughtError,
)
from tests.client.fakes import DEADLINE_S, EPOCH, notice

Pair = tuple[Link, socket.socket]


@pytest.fixture
def pair() -> Iterator[Pair]:
    """Yield a link and the raw socket at its other end."""
    ours, theirs = link_pair()
    theirs.settimeout(DEADLINE_S)
    link = Link(ours, send_timeout_s=0.05)
    yield link, theirs
    link.close()
    theirs.close()


def framed(payload: bytes) -> bytes:
    return LENGTH.pack(len(payload)) + payload


def words(count: int) -> list[LinkMessage]:
    return [UncaughtError(f"word {number}") for number in range(count)]


def test_messages_arrive_in_order() -> None:
    ours, theirs = link_pair()
    near, far = Link(ours), Link(theirs)
    said: list[LinkMessage] = [Ready(), PeerNotices(EPOCH, (notice("b"),)), Stop()]
    for message in said:
        assert near.send(message)
    assert far.receive() == said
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


def test_a_message_that_is_too_long_closes_the_link(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_module, "FRAME_BYTES_MAX", 1_000)
    ours, theirs = link_pair()
    link = Link(ours)
    theirs.sendall(LENGTH.pack(2_000))
    assert link.receive() is None
    link.close()
    theirs.close()


def test_a_send_timeout_closes_the_link_on_both_sides(pair: Pair) -> None:
    """Part of a message may have been sent, which would corrupt all later messages."""
    link, far = pair
    while link.send(UncaughtError("x" * 4000)):
        pass
    assert link.receive() is None
    heard = Link(far)
    while (messages := heard.receive()) is not None:
        assert set(messages) <= {UncaughtError("x" * 4000)}


def test_send_and_receive_report_a_closed_link() -> None:
    ours, theirs = link_pair()
    theirs.close()
    link = Link(ours)
    link.close()
    assert not link.send(Ready())
    assert link.receive() is None


def test_concurrent_sends_do_not_interleave() -> None:
    ours, theirs = link_pair()
    near, far = Link(ours), Link(theirs)
    said = words(200)
    speakers = [threading.Thread(target=lambda: [near.send(word) for word in said]) for _ in range(3)]
    for speaker in speakers:
        speaker.start()
    heard: list[LinkMessage] = []
    while len(heard) < 600:
        messages = far.receive()
        assert messages is not None
        heard += messages
    for speaker in speakers:
        speaker.join()
    assert sorted(heard) == sorted(3 * said)
    near.close()
    far.close()


def test_link_sockets_are_not_inherited_by_child_programs() -> None:
    ends = link_pair()
    for end in ends:
        assert not os.get_inheritable(end.fileno())
        end.close()


def test_a_listener_neither_blocks_nor_loses_messages_while_its_trainer_does_not_read():
    ours, theirs = link_pair()
    listener, trainer = ListenerLink(ours), Link(theirs)
    sent = [UncaughtError(f"{number:0999}") for number in range(2000)]
    assert all(map(listener.send, sent))
    received = []
    while len(received) < len(sent):
        received += trainer.receive()
    assert received == sent
    listener.close()
    trainer.close()
