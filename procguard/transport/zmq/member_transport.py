"""A member's side of the ZeroMQ transport, which ``lighthouse_transport`` describes.

A *member* is a client of the lighthouse (the quorum server), such as a trainer. ``base.MemberTransport``
documents the methods. An XSUB socket subscribes by sending the byte 1 and a topic, and unsubscribes with the
byte 0.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress

import zmq

from procguard.errors import UsageError
from procguard.transport.address_file import AddressFollower
from procguard.transport.zmq.handshakes import diagnose_connection
from procguard.transport.zmq.keys import MemberKeys
from procguard.transport.zmq.sockets import (
    CLIENT,
    ONE_WAY_BYTES_MAX,
    PORT_MAX,
    Context,
    Socket,
    endpoint_with_reuseaddr,
    milliseconds,
    open_socket,
)
from procguard.wire.messages import FRAME_BYTES_MAX

# Plain ints, because an enum argument makes each call 20% slower.
_NOBLOCK = int(zmq.NOBLOCK)
_EVENTS = int(zmq.EVENTS)
_POLLIN = int(zmq.POLLIN)

answered_over_ipv6: dict[tuple[str, int], bool] = {}
"""For each ``(host, port)`` that has responded: True if over IPv6, False if over IPv4."""


class ZmqMemberTransport:
    """The client side: a DEALER for requests and, after ``listen``, an XSUB for notifications.

    Connections and name resolution are asynchronous, and are retried automatically. After a reconnect,
    subscriptions are resent only during a call to ``wait`` or ``notices``.

    A name such as "localhost" may resolve to both IPv4 and IPv6, but libzmq tries only one of them. This
    class starts with IPv4, and each ``reconnect`` switches the address family until the server responds. The
    process then keeps using that family.

    If nothing listens on a local port in the ephemeral range, a TCP socket may connect to itself. The
    transport detects this when it receives its own frame, and reconnects.

    Args:
        keys: None disables authentication.
        is_lighthouse: Whether the server is a lighthouse. Only a lighthouse can be asked for its version.
        follows_moves: Whether to switch to a lighthouse's successor (see ``address_file``).

    Raises:
        UsageError: ``host`` or ``port`` is invalid.
    """

    def __init__(
        self,
        host: str,
        port: int,
        keys: MemberKeys | None = None,
        *,
        is_lighthouse: bool = True,
        follows_moves: bool = True,
    ) -> None:
        self._follower = AddressFollower.of(host, port) if is_lighthouse and follows_moves else None
        if self._follower:
            host, port = self._follower.address
        self._is_lighthouse = is_lighthouse
        self._owner_pid = os.getpid()
        self._closed = False
        self._host = host.strip("[]")
        self._port = port
        self._keys = keys
        self._ipv6 = ":" in self._host or answered_over_ipv6.get((self._host, port), False)
        self._sent: bytes | None = None
        """The last frame sent, used to detect a self-connection."""
        self._sub: Socket | None = None
        self._notice_port = 0
        self._topics: frozenset[bytes] = frozenset()
        self._fds: tuple[int, ...] = ()
        self._poll_events: dict[Socket | int | None, int] = {}
        """The poll events from the last ``wait``. ``_read`` uses them to skip a readiness check."""
        self._context: Context = zmq.Context(io_threads=1)
        try:
            self._dealer = self._connect(zmq.DEALER, port)
        except UsageError:
            self._context.destroy(linger=0)
            raise
        self._poller = self._make_poller()

    def send(self, frame: bytes) -> bool:
        if len(frame) > FRAME_BYTES_MAX:
            return False  # the lighthouse would disconnect on receiving an oversized frame
        if self._follower and self._follower.has_moved():
            self._move(*self._follower.address)
        try:
            self._dealer.send(frame, _NOBLOCK)
        except zmq.Again:
            return False
        self._sent = frame
        return True

    def send_one_way(self, frame: bytes) -> bool:
        """Send on the XSUB, so that a lost packet on the request connection cannot delay the frame.

        The lighthouse accepts only small frames there, so larger ones use the DEALER.
        """
        if self._sub is None or len(frame) > ONE_WAY_BYTES_MAX:
            return self.send(frame)
        with suppress(zmq.Again):
            self._sub.send(frame, _NOBLOCK)
            return True
        return False

    def listen(self, notice_port: int, topics: Iterable[bytes]) -> None:
        wanted = frozenset(topics)
        # The caller's port may be that of an earlier lighthouse. One that can move publishes on its port + 1.
        if self._follower:
            notice_port = self._port + 1
        if self._sub is None or notice_port != self._notice_port:
            self._notice_port = notice_port
            self._topics = wanted
            self._resubscribe()
            return
        for topic in wanted - self._topics:
            self._sub.send(b"\1" + topic)
        for topic in self._topics - wanted:
            self._sub.send(b"\0" + topic)
        self._topics = wanted

    def reconnect(self) -> None:
        is_known = ":" in self._host or (self._host, self._port) in answered_over_ipv6
        self._replace_sockets(ipv6=self._ipv6 if is_known else not self._ipv6)

    def _move(self, host: str, port: int) -> None:
        self._host = host
        self._port = port
        if self._notice_port:
            self._notice_port = port + 1
        self._replace_sockets(ipv6=":" in host)

    def _replace_sockets(self, *, ipv6: bool) -> None:
        before, self._ipv6 = self._ipv6, ipv6
        try:
            dealer = self._connect(zmq.DEALER, self._port)
        except zmq.ZMQError:  # out of descriptors; keep the old socket until the next call
            self._ipv6 = before
            return
        self._dealer.close(linger=0)
        self._dealer = dealer
        if self._notice_port:
            self._resubscribe()
        self._poller = self._make_poller()

    def wait(self, timeout_s: float, fds: Iterable[int] = ()) -> list[int]:
        if self._follower and self._follower.has_moved():
            self._move(*self._follower.address)
        fds = tuple(fds)
        if fds != self._fds:
            self._fds = fds
            self._poller = self._make_poller()
        ready = dict(self._poller.poll(milliseconds(timeout_s)))
        self._poll_events = {self._dealer: 0, self._sub: 0, **ready}
        return [fd for fd in fds if fd in ready]

    def receive(self, count_max: int) -> list[bytes]:
        frames = self._read(self._dealer, count_max)
        if self._sent in frames:
            self._replace_sockets(ipv6=self._ipv6)
            return []
        if frames:
            answered_over_ipv6[self._host, self._port] = self._ipv6
        return frames

    def notices(self, count_max: int) -> list[bytes]:
        return [] if self._sub is None else self._read(self._sub, count_max)

    def _read(self, source: Socket, count_max: int) -> list[bytes]:
        """Read single-part messages. Multipart messages, which no lighthouse sends, are dropped."""
        frames: list[bytes] = []
        is_ready = self._poll_events.pop(source, None)
        for _ in range(count_max):
            # Querying the socket for input is ten times cheaper than catching ``zmq.Again``.
            if is_ready is None:
                is_ready = int(source.get(_EVENTS)) & _POLLIN
            if not is_ready:
                break
            frame = source.recv(_NOBLOCK, False)  # with ``copy=False``, the result has ``more``
            if not frame.more:
                frames.append(frame.bytes)
            while frame.more:
                frame = source.recv(_NOBLOCK, False)
            is_ready = None
        return frames

    def explain(self) -> str:
        return diagnose_connection(self._host, self._port, self._keys, is_lighthouse=self._is_lighthouse)

    def close(self) -> None:
        # A forked child must not use its parent's ZeroMQ context, whose I/O thread it lacks.
        if self._closed or self._owner_pid != os.getpid():
            return
        self._closed = True
        if self._sub is not None:
            self._sub.close(linger=0)  # unsent one-way frames need not be flushed
        self._dealer.close()
        self._context.term()

    def _resubscribe(self) -> None:
        if self._sub is not None:
            self._sub.close(linger=0)
            self._sub = None
        with suppress(zmq.ZMQError):  # out of descriptors; the next call retries
            self._sub = self._connect(zmq.XSUB, self._notice_port)
            for topic in self._topics:
                self._sub.send(b"\1" + topic)
        self._poller = self._make_poller()

    def _make_poller(self) -> zmq.Poller:
        poller = zmq.Poller()
        for source in (self._dealer, self._sub, *self._fds):
            if source is not None:
                poller.register(source, zmq.POLLIN)
        return poller

    def _connect(self, kind: int, port: int) -> Socket:
        keys = self._keys.client_options() if self._keys else None
        opened = open_socket(self._context, kind, CLIENT | {zmq.IPV6: int(self._ipv6)}, keys)
        with suppress(zmq.ZMQError):
            if self._host and 0 < port <= PORT_MAX:  # libzmq would retry an empty host indefinitely
                opened.connect(endpoint_with_reuseaddr(self._host, port))
                return opened
        opened.close(linger=0)
        raise UsageError(
            f"cannot connect to {self._host!r}, port {port}: expected a host name or IP address, and a port "
            f"in 1..{PORT_MAX}"
        )
