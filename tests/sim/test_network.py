"""The simulator's model of the TCP network between the lighthouse (the server) and its members (clients).

A frame is one message. A notification is a frame that the lighthouse publishes to the subscribers of a topic.
"""

from __future__ import annotations

from random import Random

import pytest

from procguard.transport.base import Frame, Subscribed, Unsubscribed
from stress.sim.clock import VirtualClock
from stress.sim.network import DOWN, UP, LighthouseEnd, MemberEnd, Network, Path

DELAY_S = 0.01


class RecordingNetwork:
    """A simulated network that records what reaches the lighthouse, and when."""

    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.network = Network(self.clock, Random(1))
        self.received: list[tuple[float, object]] = []
        self.lighthouse = self.open()

    def open(self) -> LighthouseEnd:
        self.lighthouse = self.network.open(self._drain)
        return self.lighthouse

    def path(self, loss: float = 0.0, jitter_s: float = 0.0) -> Path:
        return Path(DELAY_S, jitter_s, loss, Random(2))

    def member(self, path: Path | None = None) -> MemberEnd:
        return MemberEnd(self.network, path or self.path(), lambda: None)

    def frames(self) -> list[bytes]:
        return [what.payload for _, what in self.received if isinstance(what, Frame)]

    def _drain(self) -> None:
        self.received += [(round(self.clock.now, 6), what) for what in self.lighthouse.drain(100)]


@pytest.fixture
def net() -> RecordingNetwork:
    return RecordingNetwork()


def test_frames_wait_for_the_connection_to_open_and_arrive_after_the_network_latency(
    net: RecordingNetwork,
) -> None:
    member = net.member()
    member.send(b"early")
    net.clock.run_until(1.0)
    member.send(b"later")
    net.clock.run_until(2.0)
    assert [(when, what.payload) for when, what in net.received] == [(0.04, b"early"), (1.01, b"later")]  # type: ignore[attr-defined]


def test_frames_stay_in_order_within_a_connection_but_not_across_connections(net: RecordingNetwork) -> None:
    slow, fast = net.member(net.path(jitter_s=0.5)), net.member()
    net.clock.run_until(3.0)
    for number in range(50):
        slow.send(b"slow %d" % number)
        fast.send(b"fast %d" % number)
    net.clock.run_until(10.0)
    arrived = net.frames()
    assert [f for f in arrived if f[:4] == b"slow"] == [b"slow %d" % number for number in range(50)]
    assert arrived.index(b"fast 49") < arrived.index(b"slow 10")


def test_a_lost_packet_is_retransmitted_after_200_ms_and_delays_later_packets(net: RecordingNetwork) -> None:
    path = net.path()
    member = net.member(path)
    net.clock.run_until(1.0)
    path.blocked[UP] = 1
    member.send(b"first")
    path.blocked[UP] = 0
    net.clock.run_until(1.1)
    member.send(b"second")
    net.clock.run_until(2.0)
    assert [(when, what.payload) for when, what in net.received] == [(1.21, b"first"), (1.21, b"second")]  # type: ignore[attr-defined]


def test_retransmission_interval_doubles_after_each_lost_attempt(net: RecordingNetwork) -> None:
    path = net.path()
    member = net.member(path)
    net.clock.run_until(1.0)
    path.blocked[UP] = 1
    member.send(b"at last")
    # The frame is retransmitted at 1.2 s, 1.6 s and 2.4 s while the link is still blocked.
    net.clock.run_until(2.5)
    path.blocked[UP] = 0
    net.clock.run_until(10.0)
    assert net.received == [(4.01, Frame(net.received[0][1].peer, b"at last"))]  # type: ignore[attr-defined]


def test_a_partition_can_block_one_direction(net: RecordingNetwork) -> None:
    path = net.path()
    member = net.member(path)
    net.clock.run_until(1.0)
    path.blocked[DOWN] = 1
    member.send(b"up")
    (peer,) = net.lighthouse.connections
    assert net.lighthouse.send(peer, b"down")
    net.clock.run_until(2.0)
    assert net.frames() == [b"up"]
    assert member.receive(10) == []


def test_a_disconnect_loses_frames_in_flight_and_the_member_reconnects(net: RecordingNetwork) -> None:
    member = net.member()
    net.clock.run_until(1.0)
    (connection,) = net.lighthouse.connections.values()
    member.send(b"lost")
    net.lighthouse.send(connection.peer, b"lost too")
    connection.cut(0.0, 0.0)
    net.clock.run_until(2.0)
    member.send(b"again")
    net.clock.run_until(3.0)
    assert net.frames() == [b"again"]
    assert member.receive(10) == []
    assert not net.lighthouse.send(connection.peer, b"to nobody")
    assert list(net.lighthouse.connections) != [connection.peer]


def test_disconnect_discards_frames_that_the_lighthouse_has_received_but_not_read() -> None:
    clock = VirtualClock()
    network = Network(clock, Random(1))
    lighthouse = network.open(lambda: None)
    member = MemberEnd(network, Path(DELAY_S, 0.0, 0.0, Random(2)), lambda: None)
    member.send(b"accepted")
    clock.run_until(1.0)
    (connection,) = lighthouse.connections.values()
    connection.cut(0.0, 0.0)
    assert lighthouse.drain(10) == []
    assert network.counts["frames lost though accepted"] == 1


def test_notifications_reach_only_current_subscribers(net: RecordingNetwork) -> None:
    early, late = net.member(), net.member()
    early.listen(29511, [b"train\0", b"\0early"])
    net.clock.run_until(1.0)
    late.listen(29511, [b"train\0"])
    net.lighthouse.publish(b"train\0first")
    net.clock.run_until(2.0)
    net.lighthouse.publish(b"train\0second")
    net.lighthouse.publish(b"train2\0other")
    net.clock.run_until(3.0)
    assert early.notices(10) == [b"train\0first", b"train\0second"]
    assert late.notices(10) == [b"train\0second"]
    topics = [what.topic for _, what in net.received if isinstance(what, Subscribed)]
    assert topics == [b"\0early", b"train\0"], "only a topic's first subscriber is reported"


def test_about_half_of_the_notifications_are_lost_at_a_configured_loss_rate_of_50_percent(
    net: RecordingNetwork,
) -> None:
    member = net.member()
    member.listen(29511, [b"t"])
    net.clock.run_until(1.0)
    net.lighthouse.notice_loss = 0.5
    for number in range(100):
        net.lighthouse.publish(b"t%d" % number)
    net.clock.run_until(2.0)
    assert 20 < len(member.notices(100)) < 80


def test_an_exiting_process_delivers_its_last_frame_and_disconnects_but_a_lost_host_does_neither(
    net: RecordingNetwork,
) -> None:
    ending, vanishing = net.member(), net.member(gone := net.path())
    for member, topic in ((ending, b"\0ending"), (vanishing, b"\0vanishing")):
        member.listen(29511, [topic])
    net.clock.run_until(1.0)
    net.received.clear()
    ending.send(b"last word")
    ending.close()
    gone.vanished = True
    vanishing.close()
    net.clock.run_until(30.0)
    assert [type(what) for _, what in net.received] == [Frame, Unsubscribed]
    assert net.received[1][1] == Unsubscribed(b"\0ending")


def test_a_member_reconnects_to_a_restarted_lighthouse(net: RecordingNetwork) -> None:
    member = net.member()
    net.clock.run_until(1.0)
    net.network.kill_lighthouse(0.0)
    net.clock.run_until(2.0)
    member.send(b"kept")
    net.clock.run_until(3.0)
    assert net.frames() == []
    net.open()
    net.clock.run_until(4.0)
    assert net.frames() == [b"kept"]
