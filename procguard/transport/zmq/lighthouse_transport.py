"""The lighthouse's side of the ZeroMQ transport. Its clients are *members*.

Requests and replies use ROUTER/DEALER sockets, and failure notifications use XPUB/XSUB. Each trainer has a
monitor process, called its *listener*, which subscribes to the notifications.

For speed, the module uses single-part messages and a plain poller instead of asyncio. It receives
``zmq.Frame`` objects, because ``Frame.more`` is twice as fast as querying ``RCVMORE`` on the socket.

Misbehaving peers are handled as follows:

- Spoofed routing IDs: libzmq rejects an ID that is already in use. Frames are also dropped unless their ID
  has the format that libzmq generates (5 bytes with a leading zero).
- Multipart messages: these are dropped. However, libzmq buffers an incomplete message without limit, so a
  peer could exhaust the server's memory. With authentication, only authorized peers can send messages.
- Forged unsubscriptions: the lighthouse detects a disconnected listener by the loss of a subscription, and
  any peer that knows the topic can forge that event. Each listener therefore subscribes to a secret topic for
  this purpose, in addition to its job's topic.
- Revoked keys: the handshake checks a key only once, so each frame's sender is checked against the current
  allow-list too. Successful checks of members are cached until the list changes.

Only ``wake`` is thread-safe. A forked child must not use an inherited transport, and ``close`` does nothing
in the child.
"""

from __future__ import annotations

import errno
import os
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress

import zmq

from procguard.errors import UsageError
from procguard.system.open_files import count_open, raise_limit
from procguard.system.wakeup import Wakeup
from procguard.transport.base import (
    AllowListReloaded,
    DescriptorsLow,
    Frame,
    GuestFrame,
    HandshakeFailed,
    Inbound,
    KeyRefused,
    OneWayFrame,
    OperatorFrame,
    Subscribed,
    Unsubscribed,
)
from procguard.transport.zmq.authenticator import GUEST_DOMAIN, Authenticator
from procguard.transport.zmq.handshakes import HandshakeTracker, watch_handshakes
from procguard.transport.zmq.keys import OPERATOR, ServerKeys, fingerprint
from procguard.transport.zmq.notice_sockets import NoticeSockets
from procguard.transport.zmq.sockets import (
    ROUTER,
    Socket,
    bind_socket,
    milliseconds,
    open_socket,
    server_context,
)
from procguard.wire.messages import ANSWER_BYTES_MAX

ROUTING_ID_BYTES = 5
OPEN_FILES_MAX = 1 << 16
"""The ``RLIMIT_NOFILE`` that the lighthouse requests.

A trainer and its listener use three connections in total. When descriptors run out, libzmq busy-loops on
``accept``.
"""
FD_WARNING_FRACTION = 0.9
FD_CHECK_INTERVAL_S = 1.0
ALLOW_LIST_CHECK_INTERVAL_S = 1.0
CACHED_MEMBERS_MAX = 100_000
READ_AHEAD_MAX = 4096
"""How many requests may precede a disconnect, so that a flood cannot delay it indefinitely."""
SHARED_BYTES_MIN = 1 << 14
"""Frames of at least this size share one buffer when they are sent to several peers."""

# Plain ints, because an enum argument makes each call 20% slower.
_NOBLOCK = int(zmq.NOBLOCK)
_NOBLOCK_MORE = int(zmq.NOBLOCK | zmq.SNDMORE)
_POLLIN = int(zmq.POLLIN)


class ZmqLighthouseTransport:
    """The server side: a ROUTER on ``port``, and the notification publishers on ``port + 1``.

    Args:
        bind: a local IP address, host name or interface name, or ``*`` for all interfaces.
        port: 0 picks two free ports, adjacent if possible.
        keys: None disables authentication.

    Raises:
        UsageError: a port is in use, or ``bind`` is not a local address.
    """

    def __init__(self, bind: str, port: int, keys: ServerKeys | None = None) -> None:
        self._files_max = raise_limit(OPEN_FILES_MAX)
        self._fds_checked_at = 0.0
        self._descriptors_low = False
        self._owner_pid = os.getpid()
        self._closed = False
        self._context = server_context()
        self._authenticator = Authenticator(self._context, keys.allowed) if keys else None
        self._cached_members: set[bytes] = set()
        """The routing IDs of authenticated members. Operators (administrative clients) are not cached."""
        self._allow_list_checked_at = time.monotonic()
        curve_options = keys.server_options() if keys else None
        self._router = open_socket(self._context, zmq.ROUTER, ROUTER, curve_options)
        # A *guest* is a client without the job's key. It may send read-only requests, but not subscribe.
        self._admits_guests = keys is not None and keys.admits_guests
        if self._admits_guests:
            self._router.set(zmq.ZAP_DOMAIN, GUEST_DOMAIN)
        self._notices = NoticeSockets(self._context, curve_options)
        self._monitor = watch_handshakes(self._context, self._router)
        self._wakeup = Wakeup()
        try:
            self.port = bind_socket(self._router, bind, port)
            self.notice_port = self._bind_notice_port(bind, port)
        except UsageError:
            self.close()
            raise
        self._handshakes = HandshakeTracker(self.port, self.notice_port, with_keys=keys is not None)
        self._shared_payload = b""
        """The last large payload that was sent. Its recipients share ``_shared_frame``."""
        self._shared_frame = zmq.Frame()
        self._in_multipart = False
        self._notices_fd = self._notices.fileno()
        self._sources: deque[tuple[Socket | int, Callable[[list[Inbound], int], None]]] = deque(
            [
                (self._router, self._read_requests),
                (self._notices_fd, self._read_from_listeners),
                (self._monitor, self._read_handshake_failures),
            ]
        )
        self._poller = zmq.Poller()
        self._wakeup_fd = self._wakeup.fileno()
        for source in (self._router, self._notices_fd, self._monitor, self._wakeup_fd):
            self._poller.register(source, zmq.POLLIN)
        if self._authenticator:
            self._poller.register(self._authenticator.socket, zmq.POLLIN)
            self._sources.append((self._authenticator.socket, self._serve_auth_requests))
        self._ready: dict[Socket | int, int] | None = None
        """The poll result that ``wait`` passes to the next ``drain``. If None, ``drain`` polls by itself."""
        self._read_ahead: list[Inbound] = []
        """The events that were read but exceeded the last ``drain``'s limit."""

    def _bind_notice_port(self, bind: str, port: int) -> int:
        """Bind the notification port, preferably ``port + 1``, which members try by default."""
        try:
            return self._notices.listen(self._router, bind, self.port + 1)
        except UsageError:
            if port:
                raise
            return self._notices.listen(self._router, bind, 0)

    def wait(self, timeout_s: float) -> None:
        self._ready = self._poll(timeout_s)

    def _poll(self, timeout_s: float) -> dict[Socket | int, int]:
        has_input = self._notices.has_input()
        ready = dict(self._poller.poll(0 if has_input or self._read_ahead else milliseconds(timeout_s)))
        if has_input:
            ready[self._notices_fd] = _POLLIN
        if self._wakeup_fd in ready:
            self._wakeup.clear()
        return ready

    def drain(self, count_max: int) -> list[Inbound]:
        arrived = self._read_ahead
        if self._authenticator:
            self._check_allow_list(self._authenticator, arrived)
        self._check_descriptors(arrived)
        ready, self._ready = self._ready, None
        if ready is None:
            ready = self._poll(0)
        for source, take in self._sources:
            if source in ready:
                take(arrived, count_max)
        self._sources.rotate()  # round-robin, so that one busy socket cannot starve the others
        self._read_ahead = arrived[count_max:]
        return arrived[:count_max]

    def _read_requests(self, arrived: list[Inbound], count_max: int) -> None:
        recv = self._router.recv
        add = arrived.append
        try:
            for _ in range(count_max - len(arrived)):
                if self._in_multipart:
                    self._in_multipart = recv(_NOBLOCK, False).more
                    continue
                peer = recv(_NOBLOCK)
                payload = recv(_NOBLOCK, False)
                if payload.more:
                    self._in_multipart = True
                elif peer[0] != 0 or len(peer) != ROUTING_ID_BYTES:
                    # Drop frames whose routing ID was not generated by libzmq.
                    continue
                elif self._authenticator is None or peer in self._cached_members:
                    add(Frame(peer, payload.bytes))
                else:
                    add(self._authenticate_frame(self._authenticator, peer, payload))
        except zmq.Again:  # ``contextlib.suppress`` is too slow for this hot path
            return

    def _authenticate_frame(self, authenticator: Authenticator, peer: bytes, payload: zmq.Frame) -> Inbound:
        # During the handshake, ``Authenticator`` has set the user ID to the client's public key.
        public = str(payload.get("User-Id"))
        listed = authenticator.find(public)
        if listed is None:
            return GuestFrame(peer, payload.bytes) if self._admits_guests else _revoked_key_event(public)
        if listed.role == OPERATOR:
            return OperatorFrame(peer, payload.bytes, listed.name)
        if len(self._cached_members) >= CACHED_MEMBERS_MAX:
            self._cached_members.clear()
        self._cached_members.add(peer)
        return Frame(peer, payload.bytes)

    def _check_allow_list(self, authenticator: Authenticator, arrived: list[Inbound]) -> None:
        now = time.monotonic()
        if now - self._allow_list_checked_at >= ALLOW_LIST_CHECK_INTERVAL_S:
            self._allow_list_checked_at = now
            authenticator.refresh()
        if authenticator.reload_result:
            arrived.append(AllowListReloaded(authenticator.reload_result))
            authenticator.reload_result = ""
            self._cached_members.clear()

    def _check_descriptors(self, arrived: list[Inbound]) -> None:
        now = time.monotonic()
        if now < self._fds_checked_at + FD_CHECK_INTERVAL_S:
            return
        self._fds_checked_at = now
        try:
            count = count_open(self._wakeup_fd)
        except OSError:
            count = self._files_max
        was_reported = self._descriptors_low
        self._descriptors_low = count >= FD_WARNING_FRACTION * self._files_max
        if self._descriptors_low and not was_reported:
            arrived.append(DescriptorsLow(count, self._files_max))

    def _serve_auth_requests(self, arrived: list[Inbound], count_max: int) -> None:
        assert self._authenticator is not None
        for key, address in self._authenticator.serve(count_max - len(arrived)):
            text = f"key {key} from {address} was rejected: it is not listed, or was revoked"
            arrived.append(KeyRefused("refused keys", text))
        if self._authenticator.reload_result:
            self._check_allow_list(self._authenticator, arrived)

    def _read_from_listeners(self, arrived: list[Inbound], count_max: int) -> None:
        """Read the XPUB sockets. A first byte of 1 marks a subscription, and one of 0 its end."""
        events: list[Inbound] = []
        add = events.append
        has_disconnect = False
        for payload, is_part in self._notices.receive(count_max - len(arrived)):
            text = payload.bytes
            if text[:1] == b"\1":
                add(Subscribed(text[1:]))
            elif text[:1] == b"\0":
                add(Unsubscribed(text[1:]))
                has_disconnect = True
            elif is_part:
                continue
            elif self._authenticator is None or self._authenticator.find(str(payload.get("User-Id"))):
                add(OneWayFrame(text))
            else:
                add(_revoked_key_event(str(payload.get("User-Id"))))
        if has_disconnect:
            # A dead member's last heartbeat may still be queued on its other connection. If it followed the
            # disconnect, the member would count as recovered until its heartbeat timeout.
            self._read_requests(arrived, len(arrived) + READ_AHEAD_MAX)
        arrived += events

    def _read_handshake_failures(self, arrived: list[Inbound], count_max: int) -> None:
        with suppress(zmq.Again):
            for _ in range(count_max - len(arrived)):
                event, _endpoint = self._monitor.recv_multipart(_NOBLOCK)
                text = self._handshakes.on_event(event)
                if text and not self._admits_guests:  # every guest first tries without a key
                    arrived.append(HandshakeFailed(text))

    def send(self, peer: bytes, frame: bytes) -> bool:
        if len(frame) > ANSWER_BYTES_MAX:
            return False  # the member would disconnect on receiving an oversized frame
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
        """Return a ``zmq.Frame`` that is reused across consecutive sends of the same payload.

        Copying a 0.5 MB quorum message for each of 5,000 members would take gigabytes.
        """
        if self._shared_payload is not frame:
            self._shared_frame = zmq.Frame(frame, copy=True)
            self._shared_payload = frame
        return self._shared_frame

    def publish(self, frame: bytes) -> None:
        self._notices.publish(frame)

    def wake(self) -> None:
        self._wakeup.wake()

    def close(self) -> None:
        if self._closed or self._owner_pid != os.getpid():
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


def _revoked_key_event(public: str) -> KeyRefused:
    text = f"ignoring messages from key {fingerprint(public)}: it was revoked"
    return KeyRefused("frames of revoked keys", text)
