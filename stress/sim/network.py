"""The simulated network between one lighthouse and its members. It behaves like ZeroMQ over TCP.

- Frames on one connection arrive in order or not at all. Frames on different connections may be reordered.
- A lost packet is retransmitted after 200 ms, then 400 ms, and so on, and blocks the frames behind it. A
  partition drops packets in the same way. It may affect only one direction, and may flap.
- One connection can be blocked while the machine's other connections work, as when one of several routes
  drops packets.
- A connection can be cut. That loses the frames in flight in both directions, and those that the lighthouse
  has received but not read. The member's socket reconnects automatically, without notifying its owner.
- Each subscriber may miss a published frame, and receives none until its subscription has arrived.
- A process that dies closes its connections, but a machine that vanishes does not.

Frames are opaque here. Both ends implement ``transport/base``, so the real service and client run over them.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable
from itertools import count
from random import Random

from procguard.transport.address_file import CHECK_INTERVAL_S
from procguard.transport.base import Frame, Inbound, OneWayFrame, Subscribed, Unsubscribed
from procguard.wire.messages import DEFAULT_PORT
from stress.sim.clock import VirtualClock

RETRANSMIT_FIRST_S = 0.2
RETRANSMIT_LAST_S = 120.0
RECONNECT_FIRST_S = 0.02
RECONNECT_LAST_S = 0.25
SYN_AGAIN_S = 1.0
QUEUE_COUNT_MAX = 1_000
"""The limit on a member's unsent frames, and on its unread frames."""
DELAY_BOUND_S = 0.5
"""The delay bound. A slower frame justifies marking its member as failed."""
UP, DOWN = 0, 1
_END = b""
"""Marks the end of a connection. Real frames are never empty."""


class EventCounts(Counter[str]):
    """Counts of network events by name, for traces and tests."""


class Path:
    """The route between a machine and the lighthouse. ``UP`` is toward the lighthouse.

    Attributes:
        blocked: The number of active partitions in each direction.
        vanished: Whether the machine is gone, so that all traffic is silently dropped.
        disturb: Called when a stream exceeds the delay bound.
        redirect: The content of the machine's address file, if it has one. Members use that route instead.
    """

    def __init__(self, delay_s: float, jitter_s: float, loss: float, random: Random) -> None:
        self.delay_s = delay_s
        self.jitter_s = jitter_s
        self.loss = loss
        self.blocked = [0, 0]
        self.vanished = False
        self.redirect: tuple[Network, Path] | None = None
        self.disturb: Callable[[], None] = lambda: None
        self.lost_packet: Callable[[], None] = lambda: None
        """Called for each randomly lost packet."""
        self.stuck_streams = 0
        """The number of streams with frames that were lost more than once."""
        self._random = random

    @property
    def is_open(self) -> bool:
        """Whether both directions are open."""
        return not (self.blocked[UP] or self.blocked[DOWN] or self.vanished)

    def transit_s(self) -> float:
        """Return the transit time of a packet that is not lost."""
        return self.delay_s + self.jitter_s * self._random.random()

    def drops_packet(self, direction: int) -> bool:
        """Whether a packet sent now is lost."""
        if self.blocked[direction] or self.vanished:
            return True
        is_lost = self.loss > 0 and self._random.random() < self.loss
        if is_lost:
            self.lost_packet()
        return is_lost


class Stream:
    """One direction of one connection."""

    def __init__(
        self, clock: VirtualClock, path: Path, direction: int, deliver: Callable[[bytes], None]
    ) -> None:
        self._clock = clock
        self._path = path
        self._direction = direction
        self._deliver = deliver
        self._stuck: deque[tuple[float, bytes]] = deque()
        self._retry_s = RETRANSMIT_FIRST_S
        self._is_stuck = False
        self._last_at = 0.0
        self.lost_from = float("inf")
        """Frames sent at or after this time never arrive."""
        self._held_until = 0.0
        self._excused_until = 0.0
        """Frames sent until this time may be late without counting as a fault of the path."""

    def hold(self, length_s: float) -> None:
        """Block this stream for ``length_s``. That alone does not justify failing the member."""
        self._held_until = self._excused_until = self._clock.now + length_s

    def send(self, frame: bytes) -> None:
        now = self._clock.now
        if self._stuck:
            self._stuck.append((now, frame))
        elif now < self._held_until or self._path.drops_packet(self._direction):
            self._stuck.append((now, frame))
            self._clock.after(self._retry_s, self._retry)
        else:
            self._go(now, frame)

    def close(self) -> None:
        """Drop all frames in flight."""
        self.lost_from = 0.0
        self._stuck.clear()
        self._note_stuck(False)

    def _go(self, sent_at: float, frame: bytes) -> None:
        self._last_at = max(self._last_at, self._clock.now + self._path.transit_s())
        self._clock.at(self._last_at, self._arrive, sent_at, frame)

    def _arrive(self, sent_at: float, frame: bytes) -> None:
        if sent_at < self.lost_from:
            if self._clock.now - sent_at > DELAY_BOUND_S and sent_at > self._excused_until:
                self._path.disturb()
            self._deliver(frame)

    def _retry(self) -> None:
        if not self._stuck:
            return
        now, first_at = self._clock.now, self._stuck[0][0]
        is_held = now < self._held_until
        if now - first_at > DELAY_BOUND_S / 2 and first_at > self._excused_until:
            self._path.disturb()
        if is_held or self._path.drops_packet(self._direction):
            self._note_stuck(not is_held)
            self._retry_s = min(2 * self._retry_s, RETRANSMIT_LAST_S)
            self._clock.after(self._retry_s, self._retry)
            return
        self._retry_s = RETRANSMIT_FIRST_S
        self._note_stuck(False)
        if first_at <= self._excused_until:
            self._excused_until = now
        while self._stuck:
            self._go(*self._stuck.popleft())

    def _note_stuck(self, is_stuck: bool) -> None:
        if is_stuck is not self._is_stuck:
            self._is_stuck = is_stuck
            self._path.stuck_streams += 1 if is_stuck else -1
            self._path.disturb()


class Connection:
    """A connection between a member and the lighthouse, shared by both sides."""

    def __init__(self, network: Network, end: LighthouseEnd, socket: MemberSocket) -> None:
        self.peer = network.next_peer()
        self.path = socket.path
        self.topics: tuple[bytes, ...] = ()
        """The subscriptions that have reached the lighthouse."""
        self._network = network
        self._end = end
        self._socket: MemberSocket | None = socket
        self.up = Stream(network.clock, self.path, UP, self._at_lighthouse)
        self.down = Stream(network.clock, self.path, DOWN, self._at_member)
        end.connections[self.peer] = self

    def cut(self, lighthouse_detects_s: float | None, member_detects_s: float) -> None:
        """Break the connection now. Each side notices after its delay, or never if that is None."""
        clock = self._network.clock
        self.up.close()
        self.down.close()
        self._end.lose_unread(self.peer)
        self.path.disturb()
        if lighthouse_detects_s is not None:
            clock.after(lighthouse_detects_s, self._end.forget, self)
        if self._socket is not None:
            clock.after(member_detects_s, self._socket.lost, self)

    def hold(self, length_s: float) -> None:
        """Block both directions of this connection only, as a faulty switch might."""
        self.up.hold(length_s)
        self.down.hold(length_s)

    def hang_up(self) -> None:
        """Close the member's side. Frames that it already sent still arrive."""
        self._socket = None
        self.down.close()
        self.up.send(_END)

    def orphan(self, lost_from: float) -> None:
        """Handle a lighthouse crash, which loses the frames sent since ``lost_from``."""
        self.up.close()
        self.down.lost_from = min(self.down.lost_from, lost_from)
        if self._socket is not None:
            self._network.clock.after(self.path.transit_s(), self._at_member, _END)

    def _at_lighthouse(self, frame: bytes) -> None:
        if frame == _END:
            self._end.forget(self)
        else:
            self._end.arrived(self, frame)

    def _at_member(self, frame: bytes) -> None:
        if self._socket is None:
            return
        if frame != _END:
            self._socket.arrived(self, frame)
        elif self.path.is_open:
            self._socket.lost(self)
        else:
            self._network.clock.after(RETRANSMIT_FIRST_S, self._at_member, _END)


class LighthouseEnd:
    """A ``LighthouseTransport`` for one lighthouse process.

    Args:
        on_input: Called when new input arrives.
    """

    port = DEFAULT_PORT
    notice_port = DEFAULT_PORT + 1

    def __init__(self, network: Network, on_input: Callable[[], None]) -> None:
        self.connections: dict[bytes, Connection] = {}
        self.notice_loss = 0.0
        """The probability that a subscriber misses a published frame."""
        self.sending: Callable[[], None] = lambda: None
        """Called before each frame that is sent or published."""
        self.waiting: Callable[[float], None] = lambda timeout_s: None
        self.is_offline = False
        """Whether arrived frames are withheld from the process."""
        self._network = network
        self._on_input = on_input
        self._inbox: deque[tuple[bytes, Inbound]] = deque()
        """Unread input, each item with the connection that it came from."""
        self._holders: Counter[bytes] = Counter()

    def wait(self, timeout_s: float) -> None:
        self.waiting(timeout_s)

    @property
    def has_input(self) -> bool:
        """Whether there is something to drain."""
        return bool(self._inbox) and not self.is_offline

    def drain(self, count_max: int) -> list[Inbound]:
        if self.is_offline:
            return []
        return [self._inbox.popleft()[1] for _ in range(min(count_max, len(self._inbox)))]

    def send(self, peer: bytes, frame: bytes) -> bool:
        self.sending()
        connection = self.connections.get(peer)
        if connection is None:
            return False
        connection.down.send(frame)
        return True

    def publish(self, frame: bytes) -> None:
        self.sending()
        random = self._network.random
        for connection in self.connections.values():
            if frame.startswith(connection.topics):
                if self.notice_loss and random.random() < self.notice_loss:
                    self._network.counts["notices dropped"] += 1
                else:
                    connection.down.send(frame)

    def wake(self) -> None:
        """Do nothing, because no thread waits in real time."""

    def close(self) -> None:
        """Unbind from the network, as when the process dies."""
        if self._network.lighthouse is self:
            self._network.lighthouse = None

    def hang_up(self) -> None:
        """Close gracefully. Frames that were already sent still arrive."""
        self.close()
        for connection in self.connections.values():
            connection.down.send(_END)
        self.connections.clear()

    # --- Events from connections ---

    def arrived(self, connection: Connection, frame: bytes) -> None:
        if connection.peer not in self.connections:
            return
        if frame[:1] == b"\1":  # a subscription, in libzmq's format
            self._hold(connection, frame[1:])
        elif connection.topics:
            self._put(connection.peer, OneWayFrame(frame))
        else:
            self._put(connection.peer, Frame(connection.peer, frame))

    def forget(self, connection: Connection) -> None:
        """Remove a connection that the lighthouse knows to be closed."""
        if self.connections.pop(connection.peer, None) is None:
            return
        for topic in connection.topics:
            self._holders[topic] -= 1
            if not self._holders[topic]:
                del self._holders[topic]
                self._put(b"", Unsubscribed(topic))

    def lose_unread(self, peer: bytes) -> None:
        """Drop the unread frames of a connection."""
        kept = deque(at for at in self._inbox if at[0] != peer)
        self._network.counts["frames lost though accepted"] += len(self._inbox) - len(kept)
        self._inbox = kept

    def _hold(self, connection: Connection, topic: bytes) -> None:
        connection.topics += (topic,)
        self._holders[topic] += 1
        if self._holders[topic] == 1:
            self._put(b"", Subscribed(topic))

    def _put(self, peer: bytes, inbound: Inbound) -> None:
        self._inbox.append((peer, inbound))
        self._on_input()


class MemberSocket:
    """A member's socket, which reconnects automatically and queues frames while disconnected.

    Args:
        greeting: The frames to send first on each new connection.
        on_input: Called for each frame that arrives.
    """

    def __init__(
        self, network: Network, path: Path, greeting: Iterable[bytes], on_input: Callable[[], None]
    ) -> None:
        self.path = path
        self.connection: Connection | None = None
        self.is_closed = False
        self.incoming: deque[bytes] = deque()
        self._network = network
        self._greeting = tuple(greeting)
        self._on_input = on_input
        self._unsent: deque[bytes] = deque()
        self._attempt = 0
        self._retry_s = RECONNECT_FIRST_S
        network.sockets.append(self)
        self._dial()

    def send(self, frame: bytes) -> bool:
        if self.connection is not None:
            self.connection.up.send(frame)
            return True
        if len(self._unsent) >= QUEUE_COUNT_MAX:
            return False
        self._unsent.append(frame)
        return True

    def renew(self) -> None:
        """Drop the connection and everything queued, and connect afresh."""
        self._unsent.clear()
        self.incoming.clear()
        if self.connection is not None:
            self.connection.hang_up()
            self.connection = None
        self._retry_s = RECONNECT_FIRST_S
        self._dial()

    def move(self, network: Network, path: Path) -> None:
        """Connect to another address instead."""
        if not self.is_closed:
            self._network.sockets.remove(self)
            self._network, self.path = network, path
            network.sockets.append(self)
            self.renew()

    def close(self) -> None:
        """Close the socket. This also simulates a process exit."""
        self.is_closed = True
        self._attempt += 1
        if self.connection is not None:
            self.connection.hang_up()
            self.connection = None
        if self in self._network.sockets:
            self._network.sockets.remove(self)

    # --- Events from the connection ---

    def arrived(self, connection: Connection, frame: bytes) -> None:
        if connection is not self.connection or self.is_closed:
            return
        if len(self.incoming) < QUEUE_COUNT_MAX:
            self.incoming.append(frame)
            self._on_input()

    def lost(self, connection: Connection) -> None:
        """Reconnect after a lost connection, as libzmq does automatically."""
        if connection is self.connection and not self.is_closed:
            self.connection = None
            self._dial_later()

    def _dial_later(self) -> None:
        self._attempt += 1
        delay_s = self._retry_s * (0.5 + self._network.random.random())
        self._retry_s = min(2 * self._retry_s, RECONNECT_LAST_S)
        self._network.clock.after(delay_s, self._dial, self._attempt)

    def _dial(self, attempt: int | None = None) -> None:
        if self.is_closed or (attempt is not None and attempt != self._attempt):
            return
        self._attempt += 1
        clock = self._network.clock
        if not self.path.is_open:
            clock.after(SYN_AGAIN_S, self._dial, self._attempt)
        elif self._network.lighthouse is None:
            self._dial_later()
        else:
            handshake_s = 3 * self.path.transit_s()
            clock.after(handshake_s, self._connected, self._attempt, self._network.lighthouse)

    def _connected(self, attempt: int, end: LighthouseEnd) -> None:
        if self.is_closed or attempt != self._attempt:
            return
        if self._network.lighthouse is not end or not self.path.is_open:
            self._dial_later()
            return
        self.connection = Connection(self._network, end, self)
        self._retry_s = RECONNECT_FIRST_S
        for frame in self._greeting:
            self.connection.up.send(frame)
        while self._unsent:
            self.connection.up.send(self._unsent.popleft())


class MemberEnd:
    """A ``MemberTransport`` with a request socket and, on demand, a notification socket.

    Args:
        on_input: Called when a frame or a notification arrives.
    """

    def __init__(self, network: Network, path: Path, on_input: Callable[[], None]) -> None:
        self._network, self._path = path.redirect or (network, path)
        self._given_path, self._follow_at = path, 0.0
        self._on_input = on_input
        self.request_socket = MemberSocket(self._network, self._path, (), on_input)
        self.notice_socket: MemberSocket | None = None
        self.waiting: Callable[[float, tuple[int, ...]], list[int]] = lambda timeout_s, fds: []
        """The implementation of ``wait``, set by the owner of the descriptors."""

    def follow(self) -> None:
        """Switch to the lighthouse in the machine's address file, as often as the real transport does."""
        redirect = self._given_path.redirect
        if redirect is not None and (now := self._network.clock.now) >= self._follow_at:
            self._follow_at = now + CHECK_INTERVAL_S
            if redirect[0] is not self._network:
                self._network, self._path = redirect
                for socket in self.sockets():
                    socket.move(*redirect)

    def send(self, frame: bytes) -> bool:
        self.follow()
        return self.request_socket.send(frame)

    def send_one_way(self, frame: bytes) -> bool:
        return self.send(frame) if self.notice_socket is None else self.notice_socket.send(frame)

    def listen(self, notice_port: int, topics: Iterable[bytes]) -> None:
        if self.notice_socket is not None:
            self.notice_socket.close()
        subscriptions = [b"\1" + topic for topic in sorted(set(topics))]
        self.notice_socket = MemberSocket(self._network, self._path, subscriptions, self._on_input)

    def reconnect(self) -> None:
        for socket in self.sockets():
            socket.renew()

    def wait(self, timeout_s: float, fds: Iterable[int] = ()) -> list[int]:
        self.follow()
        return self.waiting(timeout_s, tuple(fds))

    def receive(self, count_max: int) -> list[bytes]:
        incoming = self.request_socket.incoming
        return [incoming.popleft() for _ in range(min(count_max, len(incoming)))]

    def notices(self, count_max: int) -> list[bytes]:
        if self.notice_socket is None:
            return []
        incoming = self.notice_socket.incoming
        return [incoming.popleft() for _ in range(min(count_max, len(incoming)))]

    def explain(self) -> str:
        """Any text keeps the client from probing a real address."""
        return "the simulated lighthouse does not answer"

    def close(self) -> None:
        for socket in self.sockets():
            socket.close()

    def sockets(self) -> list[MemberSocket]:
        return (
            [self.request_socket] if self.notice_socket is None else [self.request_socket, self.notice_socket]
        )


class Network:
    """One address, with one lighthouse at a time and any number of members."""

    def __init__(self, clock: VirtualClock, random: Random) -> None:
        self.clock = clock
        self.random = random
        self.counts = EventCounts()
        self.lighthouse: LighthouseEnd | None = None
        self.sockets: list[MemberSocket] = []
        self._peers = count(1)

    def next_peer(self) -> bytes:
        """Return a new, unique peer address."""
        return b"\0" + next(self._peers).to_bytes(4, "big")

    def open(self, on_input: Callable[[], None]) -> LighthouseEnd:
        """Bind a lighthouse to the network."""
        assert self.lighthouse is None
        self.lighthouse = LighthouseEnd(self, on_input)
        return self.lighthouse

    def kill_lighthouse(self, unsent_s: float) -> None:
        """Kill the lighthouse. Some connections lose what it sent in the last ``unsent_s`` seconds."""
        end = self.lighthouse
        if end is None:
            return
        end.close()
        for connection in tuple(end.connections.values()):
            lost_from = self.clock.now - unsent_s if self.random.random() < 0.5 else float("inf")
            connection.orphan(lost_from)
        end.connections.clear()
