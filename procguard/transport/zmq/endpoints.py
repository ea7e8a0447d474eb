"""The wire over ZeroMQ: ROUTER and XPUBs at the lighthouse, DEALER and XSUB at a member.

One frame a message, copied, a plain poller and a bounded drain that never blocks: the fastest of the ways
measured (asyncio and several frames a message are slower). What a member sends is taken as libzmq's own
frame and copied from that, for the frame knows whether more parts follow: asking the socket costs twice as
much.

What a peer can do, and what comes of it:

- Choose its own routing id. One that another peer has is refused by libzmq (ROUTER_HANDOVER is off), and
  frames under a chosen one are dropped here: an id that libzmq gave is 5 bytes and begins with a zero.
- Send several parts where one is expected. They are dropped, each counting as a frame against the bound
  of the drain, and the next message starts where it should. What libzmq holds of an unfinished one has no
  bound; whoever can connect is trusted that far. With keys that is members only: before a handshake is over,
  libzmq takes commands one by one, and keeps none.
- End a topic that others hold, by unsubscribing what it never subscribed. It must know the topic, which of
  a listener's own topic nobody else does.

With keys all is encrypted, and only listed keys come in (``authenticator``). That is judged once, at the
handshake; so each frame is held against the list as it is now. What libzmq knows of its sender costs a third
of a microsecond to ask, hence the peers known to be plain members are remembered until the list changes.

Not for two threads at once, ``wake`` excepted. After a fork the child may close or forget its copy, which
does nothing, and must not use it.
"""

from __future__ import annotations

import errno
import os
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress

import zmq

from procguard.errors import UsageError
from procguard.system.open_files import count_open, raise_limit
from procguard.system.wakeup import Wakeup
from procguard.transport.base import (
    FilesRunOut,
    Frame,
    HandshakeFailed,
    Inbound,
    KeyRefused,
    KeysRead,
    OneWayFrame,
    OperatorFrame,
    Subscribed,
    Unsubscribed,
)
from procguard.transport.zmq.authenticator import Authenticator
from procguard.transport.zmq.handshakes import Handshakes, watch_handshakes, why_refused
from procguard.transport.zmq.keys import OPERATOR, MemberKeys, ServerKeys, fingerprint
from procguard.transport.zmq.notice_sockets import NoticeSockets
from procguard.transport.zmq.sockets import (
    CLIENT,
    ONE_WAY_BYTES_MAX,
    PORT_MAX,
    ROUTER,
    Context,
    Socket,
    bind_socket,
    endpoint_from_shared_port,
    milliseconds,
    open_socket,
    server_context,
)
from procguard.wire.messages import ANSWER_BYTES_MAX, FRAME_BYTES_MAX

ROUTING_ID_BYTES = 5
OPEN_FILES_MAX = 1 << 16
"""Each trainer's process takes three: its own connection, and its listener's two. Where there are none left,
libzmq spins on accept."""
FILES_SHARE_MAX = 0.9
"""Of the files that this process may open: beyond that it says so, for who finds none left is not heard."""
FILES_INTERVAL_S = 1.0
"""Between two looks at how many are open."""
LIST_INTERVAL_S = 1.0
"""Between two looks at whether the allow-list has changed."""
PEERS_KNOWN_MAX = 100_000
SHARED_BYTES_MIN = 1 << 14
"""A frame so large that goes to one peer after the other is held in memory once for all of them."""

# As plain ints: an enum argument costs each call a fifth more.
_NOBLOCK = int(zmq.NOBLOCK)
_NOBLOCK_MORE = int(zmq.NOBLOCK | zmq.SNDMORE)
_EVENTS = int(zmq.EVENTS)
_POLLIN = int(zmq.POLLIN)


heard_over_ipv6: dict[tuple[str, int], bool] = {}
"""For each host and port that this process has ever heard: over IPv6, or over IPv4."""


class ZmqLighthouseTransport:
    """The lighthouse's end: a ROUTER on ``port``, and on the next one what it publishes.

    Args:
        bind: an address of this machine, ``*`` for all, or a name or an interface that stands for one.
        port: 0 takes two free ports, neighbours where it can.
        keys: None: whoever reaches the ports is let in.

    Raises:
        UsageError: a port is in use, or the address is not of this machine.
    """

    def __init__(self, bind: str, port: int, keys: ServerKeys | None = None) -> None:
        self._files_max = raise_limit(OPEN_FILES_MAX)
        self._files_seen_at = 0.0
        self._files_run_out = False
        self._process = os.getpid()
        self._closed = False
        self._context = server_context()
        self._authenticator = Authenticator(self._context, keys.allowed) if keys else None
        self._plain_members: set[bytes] = set()
        self._list_seen_at = time.monotonic()
        locks = keys.server_options() if keys else None
        self._router = open_socket(self._context, zmq.ROUTER, ROUTER, locks)
        self._notices = NoticeSockets(self._context, locks)
        self._monitor = watch_handshakes(self._context, self._router)
        self._wakeup = Wakeup()
        try:
            self._port = bind_socket(self._router, bind, port)
            self._notice_port = self._bind_next(bind, port)
        except UsageError:
            self.close()
            raise
        self._handshakes = Handshakes(self._port, self._notice_port, with_keys=keys is not None)
        self._shared: tuple[bytes, zmq.Frame] = b"", zmq.Frame()
        """The last large frame, and libzmq's copy of it."""
        self._in_parts = False
        self._notices_fd = self._notices.fileno()
        self._sources: deque[tuple[Socket | int, Callable[[list[Inbound], int], None]]] = deque(
            [
                (self._router, self._take_frames),
                (self._notices_fd, self._take_from_listeners),
                (self._monitor, self._take_failures),
            ]
        )
        self._poller = zmq.Poller()
        self._wakeup_fd = self._wakeup.fileno()
        for source in (self._router, self._notices_fd, self._monitor, self._wakeup_fd):
            self._poller.register(source, zmq.POLLIN)
        if self._authenticator:
            self._poller.register(self._authenticator.socket, zmq.POLLIN)
            self._sources.append((self._authenticator.socket, self._take_refused_keys))
        self._ready: dict[Socket | int, int] | None = None
        """What the last ``wait`` saw, until it is drained; None: look again."""

    def _bind_next(self, bind: str, port: int) -> int:
        """Members try the port after the first one before they are told."""
        try:
            return self._notices.listen(self._router, bind, self._port + 1)
        except UsageError:
            if port:
                raise
            return self._notices.listen(self._router, bind, 0)

    @property
    def port(self) -> int:
        return self._port

    @property
    def notice_port(self) -> int:
        return self._notice_port

    def wait(self, timeout_s: float) -> None:
        self._ready = self._poll(timeout_s)

    def _poll(self, timeout_s: float) -> dict[Socket | int, int]:
        has_input = self._notices.has_input()
        ready = dict(self._poller.poll(0 if has_input else milliseconds(timeout_s)))
        if has_input:
            ready[self._notices_fd] = _POLLIN
        if self._wakeup_fd in ready:
            self._wakeup.clear()
        return ready

    def drain(self, count_max: int) -> list[Inbound]:
        arrived: list[Inbound] = []
        if self._authenticator:
            self._look_at_list(self._authenticator, arrived)
        self._look_at_files(arrived)
        ready, self._ready = self._ready, None
        if ready is None:
            ready = self._poll(0)  # costs as much as to ask one of them
        for source, take in self._sources:
            if source in ready:
                take(arrived, count_max)
        self._sources.rotate()  # so that a flood on one does not keep the others out
        return arrived

    def _take_frames(self, arrived: list[Inbound], count_max: int) -> None:
        recv, add = self._router.recv, arrived.append
        try:
            for _ in range(count_max - len(arrived)):
                if self._in_parts:
                    self._in_parts = recv(_NOBLOCK, False).more
                    continue
                peer = recv(_NOBLOCK)
                payload = recv(_NOBLOCK, False)
                if payload.more:
                    self._in_parts = True
                elif peer[0] != 0 or len(peer) != ROUTING_ID_BYTES:
                    continue  # chosen by the peer
                elif self._authenticator is None or peer in self._plain_members:
                    add(Frame(peer, payload.bytes))
                else:
                    add(self._judged(self._authenticator, peer, payload))
        except zmq.Again:  # not ``suppress``, which a quorum would wait for
            return

    def _judged(self, authenticator: Authenticator, peer: bytes, payload: zmq.Frame) -> Inbound:
        """A frame of one who is no plain member as far as we know."""
        public = str(payload.get("User-Id"))
        listed = authenticator.find(public)
        if listed is None:
            return _revoked(public)
        if listed.role == OPERATOR:
            return OperatorFrame(peer, payload.bytes, listed.name)
        if len(self._plain_members) >= PEERS_KNOWN_MAX:
            self._plain_members.clear()
        self._plain_members.add(peer)
        return Frame(peer, payload.bytes)

    def _look_at_list(self, authenticator: Authenticator, arrived: list[Inbound]) -> None:
        now = time.monotonic()
        if now - self._list_seen_at >= LIST_INTERVAL_S:
            self._list_seen_at = now
            authenticator.refresh()
        if authenticator.news:
            arrived.append(KeysRead(authenticator.news))
            authenticator.news = ""
            self._plain_members.clear()

    def _look_at_files(self, arrived: list[Inbound]) -> None:
        """Tell once when they begin to run out."""
        now = time.monotonic()
        if now < self._files_seen_at + FILES_INTERVAL_S:
            return
        self._files_seen_at = now
        try:
            count = count_open(self._wakeup_fd)
        except OSError:
            count = self._files_max
        told, self._files_run_out = self._files_run_out, count >= FILES_SHARE_MAX * self._files_max
        if self._files_run_out and not told:
            arrived.append(FilesRunOut(count, self._files_max))

    def _take_refused_keys(self, arrived: list[Inbound], count_max: int) -> None:
        assert self._authenticator is not None
        for key, address in self._authenticator.serve(count_max - len(arrived)):
            text = f"key {key} from {address} was rejected: it is not listed, or was revoked"
            arrived.append(KeyRefused("refused keys", text))
        if self._authenticator.news:
            self._look_at_list(self._authenticator, arrived)

    def _take_from_listeners(self, arrived: list[Inbound], count_max: int) -> None:
        add = arrived.append
        for payload, is_part in self._notices.receive(count_max - len(arrived)):
            text = payload.bytes
            if text[:1] == b"\1":
                add(Subscribed(text[1:]))
            elif text[:1] == b"\0":
                add(Unsubscribed(text[1:]))
            elif is_part:
                continue
            elif self._authenticator is None or self._authenticator.find(str(payload.get("User-Id"))):
                add(OneWayFrame(text))
            else:
                add(_revoked(str(payload.get("User-Id"))))

    def _take_failures(self, arrived: list[Inbound], count_max: int) -> None:
        with suppress(zmq.Again):
            for _ in range(count_max - len(arrived)):
                event, _endpoint = self._monitor.recv_multipart(_NOBLOCK)
                text = self._handshakes.failure(event)
                if text:
                    arrived.append(HandshakeFailed(text))

    def send(self, peer: bytes, frame: bytes) -> bool:
        if len(frame) > ANSWER_BYTES_MAX:
            return False  # the member's end would cut the connection over it
        try:
            self._router.send(peer, _NOBLOCK_MORE)
            if len(frame) < SHARED_BYTES_MIN:
                self._router.send(frame, _NOBLOCK)
            else:
                self._router.send(self._shared_copy(frame), _NOBLOCK, copy=False)
        except zmq.ZMQError as error:
            if error.errno not in (errno.EHOSTUNREACH, errno.EAGAIN):
                raise
            return False
        return True

    def _shared_copy(self, frame: bytes) -> zmq.Frame:
        """A quorum of 5,000 is told to each of them in half a megabyte: together that would be gigabytes."""
        if self._shared[0] is not frame:
            self._shared = frame, zmq.Frame(frame, copy=True)
        return self._shared[1]

    def publish(self, frame: bytes) -> None:
        self._notices.publish(frame)

    def wake(self) -> None:
        self._wakeup.wake()

    def close(self) -> None:
        if self._closed or self._process != os.getpid():
            return
        self._closed = True
        self._router.disable_monitor()
        self._monitor.close(linger=0)
        self._router.close()
        self._notices.close()
        if self._authenticator:
            self._authenticator.close()
        self._context.term()
        self._wakeup.close()


class ZmqMemberTransport:
    """A member's end: a DEALER, and after ``listen`` an XSUB, which is a SUB that can also say something.
    Connects, and resolves names, on its own time.

    A lost connection comes back by itself, its subscriptions only while ``wait`` or ``notices`` is called.

    A name may have an IPv4 and an IPv6 address, of which libzmq tries only one, while the lighthouse may
    listen on the other ("localhost" is the usual case). So a name means IPv4 at first, and ``reconnect`` goes
    over to the other until something is heard. That family is kept, also by later transports of this process:
    a lighthouse that is away for a while is not to be looked for in the wrong place when it comes back.

    While nobody listens on a port that the kernel lends to connections, one that is tried again may be lent
    just that port, and reach itself. A member that hears its own frame gives such a connection up.

    Args:
        keys: None: to a lighthouse that asks for none.

    Raises:
        UsageError: ``host`` or ``port`` cannot be one. What cannot be resolved or reached is tried again.
    """

    def __init__(
        self, host: str, port: int, keys: MemberKeys | None = None, *, is_lighthouse: bool = True
    ) -> None:
        self._is_lighthouse = is_lighthouse
        self._process = os.getpid()
        self._closed = False
        self._host = host.strip("[]")
        self._port = port
        self._keys = keys
        self._ipv6 = ":" in self._host or heard_over_ipv6.get((self._host, port), False)
        self._sent: bytes | None = None
        """The last frame, by which a connection to ourselves is known."""
        self._sub: Socket | None = None
        self._notice_port = 0
        self._topics: frozenset[bytes] = frozenset()
        self._fds: tuple[int, ...] = ()
        self._seen: dict[Socket | int | None, int] = {}
        """What the last ``wait`` saw on each socket that was not read since; 0: nothing."""
        self._context: Context = zmq.Context(io_threads=1)
        try:
            self._dealer = self._connect(zmq.DEALER, port)
        except UsageError:
            self._context.destroy(linger=0)
            raise
        self._poller = self._watch()

    def send(self, frame: bytes) -> bool:
        if len(frame) > FRAME_BYTES_MAX:
            return False  # the lighthouse would cut the connection over it
        try:
            self._dealer.send(frame, _NOBLOCK)
        except zmq.Again:
            return False
        self._sent = frame
        return True

    def send_one_way(self, frame: bytes) -> bool:
        if self._sub is None or len(frame) > ONE_WAY_BYTES_MAX:
            return self.send(frame)
        with suppress(zmq.Again):
            self._sub.send(frame, _NOBLOCK)
            return True
        return False

    def listen(self, notice_port: int, topics: Iterable[bytes]) -> None:
        wanted = frozenset(topics)
        if self._sub is None or notice_port != self._notice_port:
            self._notice_port, self._topics = notice_port, wanted
            self._subscribe_afresh()
            return
        for topic in wanted - self._topics:
            self._sub.send(b"\1" + topic)
        for topic in self._topics - wanted:
            self._sub.send(b"\0" + topic)
        self._topics = wanted

    def reconnect(self) -> None:
        is_known = ":" in self._host or (self._host, self._port) in heard_over_ipv6
        self._connect_afresh(ipv6=self._ipv6 if is_known else not self._ipv6)

    def _connect_afresh(self, *, ipv6: bool) -> None:
        before, self._ipv6 = self._ipv6, ipv6
        try:
            dealer = self._connect(zmq.DEALER, self._port)
        except zmq.ZMQError:  # no descriptor is free: what there is has to do until the next time
            self._ipv6 = before
            return
        self._dealer.close(linger=0)
        self._dealer = dealer
        if self._notice_port:
            self._subscribe_afresh()
        self._poller = self._watch()

    def wait(self, timeout_s: float, fds: Iterable[int] = ()) -> list[int]:
        fds = tuple(fds)
        if fds != self._fds:
            self._fds = fds
            self._poller = self._watch()
        ready = dict(self._poller.poll(milliseconds(timeout_s)))
        self._seen = {self._dealer: 0, self._sub: 0, **ready}
        return [fd for fd in fds if fd in ready]

    def receive(self, count_max: int) -> list[bytes]:
        frames = self._read(self._dealer, count_max)
        if self._sent in frames:
            self._connect_afresh(ipv6=self._ipv6)
            return []
        if frames:
            heard_over_ipv6[self._host, self._port] = self._ipv6
        return frames

    def notices(self, count_max: int) -> list[bytes]:
        return [] if self._sub is None else self._read(self._sub, count_max)

    def _read(self, source: Socket, count_max: int) -> list[bytes]:
        """Messages of one part; others, which no lighthouse of ours sends, are dropped."""
        frames: list[bytes] = []
        is_ready = self._seen.pop(source, None)
        for _ in range(count_max):
            if is_ready is None:  # to ask costs a tenth of the exception that tells the same
                is_ready = int(source.get(_EVENTS)) & _POLLIN
            if not is_ready:
                break
            frame = source.recv(_NOBLOCK, False)
            if not frame.more:
                frames.append(frame.bytes)
            while frame.more:
                frame = source.recv(_NOBLOCK, False)
            is_ready = None
        return frames

    def explain(self) -> str:
        return why_refused(self._host, self._port, self._keys, is_lighthouse=self._is_lighthouse)

    def close(self) -> None:
        if self._closed or self._process != os.getpid():
            return
        self._closed = True
        if self._sub is not None:
            self._sub.close(linger=0)  # what it has to say can be lost
        self._dealer.close()
        self._context.term()

    def _subscribe_afresh(self) -> None:
        if self._sub is not None:
            self._sub.close(linger=0)
            self._sub = None
        with suppress(zmq.ZMQError):  # no descriptor is free: the next call tries again
            self._sub = self._connect(zmq.XSUB, self._notice_port)
            for topic in self._topics:
                self._sub.send(b"\1" + topic)
        self._poller = self._watch()

    def _watch(self) -> zmq.Poller:
        poller = zmq.Poller()
        for source in (self._dealer, self._sub, *self._fds):
            if source is not None:
                poller.register(source, zmq.POLLIN)
        return poller

    def _connect(self, kind: int, port: int) -> Socket:
        keys = self._keys.client_options() if self._keys else None
        opened = open_socket(self._context, kind, CLIENT | {zmq.IPV6: int(self._ipv6)}, keys)
        with suppress(zmq.ZMQError):
            if self._host and 0 < port <= PORT_MAX:  # libzmq would try a host without a name for ever
                opened.connect(endpoint_from_shared_port(self._host, port))
                return opened
        opened.close(linger=0)
        raise UsageError(
            f"cannot connect to {self._host!r}, port {port}: expected a host name or IP address, and a port "
            f"in 1..{PORT_MAX}"
        )


def _revoked(public: str) -> KeyRefused:
    text = f"ignoring messages from key {fingerprint(public)}: it was revoked"
    return KeyRefused("frames of revoked keys", text)
