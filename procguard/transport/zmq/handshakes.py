"""Diagnoses failed ZeroMQ handshakes, so that logs and error messages can name the cause.

On the server, ``HandshakeTracker`` reads libzmq's socket monitor events. These have two gaps: handshake
events do not identify their connection, and a client that does not speak ZeroMQ may produce no handshake
event at all. The tracker therefore uses a heuristic: a connection has failed if no handshake succeeded while
it was open. The heuristic can miss a failure when clients connect concurrently, but has no false positives.

On the client, libzmq gives no reason for a rejection, so ``diagnose_connection`` probes the server.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto

import zmq

from procguard.transport.zmq.keys import VARIABLE, MemberKeys, fingerprint, has_curve
from procguard.transport.zmq.sockets import (
    CLIENT,
    HANDSHAKE_MS,
    Context,
    Options,
    Socket,
    endpoint,
    open_socket,
)
from procguard.wire.legacy import LIGHTHOUSE_PROBE, is_legacy, version_mismatch

_EVENTS = (
    zmq.EVENT_ACCEPTED
    | zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_DISCONNECTED
)
_ADDRESS = "inproc://handshakes"
_PROBE_TIMEOUT_S = 1.0


def watch_handshakes(context: Context, server: Socket) -> Socket:
    """Start monitoring ``server``, and return the socket that receives the events."""
    server.monitor(_ADDRESS, _EVENTS)
    monitor = context.socket(zmq.PAIR)
    # Make the queue unbounded. A full queue would block libzmq's only I/O thread, and ``close`` would hang.
    monitor.set(zmq.RCVHWM, 0)
    monitor.connect(_ADDRESS)
    return monitor


class HandshakeTracker:
    """Turns a server socket's monitor events into log messages about failed connections."""

    def __init__(self, port: int, notice_port: int, *, with_keys: bool = False) -> None:
        self._port = port
        self._notice_port = notice_port
        self._with_keys = with_keys
        self._pending_fds: set[int] = set()  # connections accepted since the last successful handshake
        self._already_reported = False  # prevents a duplicate report when the client disconnects

    def on_event(self, event: bytes) -> str | None:
        """Process a monitor event, and return a log message if it shows a failed connection.

        Rejected keys are left to ``Authenticator``, because monitor events do not include the key.

        Args:
            event: a 16-bit event type, followed by a 32-bit file descriptor or error code.
        """
        number, value = struct.unpack("=Hi", event)
        if number == zmq.EVENT_ACCEPTED:
            self._pending_fds.add(value)
        elif number == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            self._pending_fds.clear()
        elif number == zmq.EVENT_DISCONNECTED:
            unexplained = value in self._pending_fds and not self._already_reported
            self._pending_fds.discard(value)
            self._already_reported = False
            return self._wrong_protocol() if unexplained else None
        else:
            self._already_reported = True  # libzmq emits ``EVENT_DISCONNECTED`` right after a failure
            return (
                None if number == zmq.EVENT_HANDSHAKE_FAILED_AUTH else self._describe_failure(number, value)
            )
        return None

    def _wrong_protocol(self) -> str:
        return (
            f"rejected a non-ProcGuard connection on port {self._port}, possibly an HTTP or gRPC client. "
            f"The HTTP API and dashboard use a separate port, and notifications use port {self._notice_port}"
        )

    def _describe_failure(self, number: int, value: int) -> str:
        if number != zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:
            return f"rejected a ZeroMQ peer on port {self._port}: {self._key_mismatch(value)}"
        if value == errno.EAGAIN:
            return (
                f"closed a connection to port {self._port} after {HANDSHAKE_MS / 1000:g} s without a "
                "handshake; it may not be a ProcGuard client"
            )
        member = (
            f"{VARIABLE} is not set"
            if self._with_keys
            else f"{VARIABLE} is set although authentication is disabled"
        )
        return (
            f"a connection to port {self._port} closed before its handshake. Possible causes: a health "
            f"check, a port scan, a crashed client, or a member whose {member}"
        )

    def _key_mismatch(self, value: int) -> str:
        if value == zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH:
            if self._with_keys:
                return f"it has no key; set {VARIABLE} on the client"
            return (
                "it has a key, but authentication is disabled; start the lighthouse with --keys, or unset "
                f"{VARIABLE} on the client"
            )
        if value == zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC:
            return f"its key belongs to another lighthouse; check {VARIABLE} on the client"
        return "it may not be a ProcGuard client"


class Access(Enum):
    """What a server requires of its clients."""

    UNKNOWN = auto()
    OPEN = auto()
    """The server has no authentication."""
    JOB_KEY = auto()
    """The server admits one job's key. With any other key, a client is a *guest* and may only read."""
    OTHER = auto()


def probe_access(host: str, port: int) -> Access:
    """Find out with trial handshakes which key a server requires.

    The first probe has no key, so an open server logs no failed handshake.
    """
    with suppress(OSError, UnicodeError):
        found = socket.getaddrinfo(host.strip("[]"), None, type=socket.SOCK_STREAM)
        # Try IPv4 first, as the clients do.
        for address in sorted({str(info[4][0]) for info in found}, key=lambda address: ":" in address):
            outcome = _probe_handshake(address, port, None)
            if outcome == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                return Access.OPEN
            if outcome not in _NO_RESPONSE:
                return _probe_as_guest(address, port)
    return Access.UNKNOWN


def _probe_as_guest(address: str, port: int) -> Access:
    from procguard.transport.zmq.job_keys import new_guest_key  # listeners must start quickly

    if not has_curve():
        return Access.OTHER
    outcome = _probe_handshake(address, port, new_guest_key())
    if outcome in _NO_RESPONSE:
        return Access.UNKNOWN
    return Access.JOB_KEY if outcome == zmq.EVENT_HANDSHAKE_SUCCEEDED else Access.OTHER


def diagnose_connection(host: str, port: int, keys: MemberKeys | None, *, is_lighthouse: bool = True) -> str:
    """Probe the server for a key or version mismatch, and describe it. Returns "" if there is none.

    The version is checked only if ``is_lighthouse`` is set, because only the lighthouse (the quorum server)
    answers version queries.
    """
    mechanism, address = _probe_mechanism(host, port)
    if mechanism == _WITH_KEYS and is_lighthouse and _probe_as_guest(address, port) is Access.JOB_KEY:
        # Only the job key can subscribe to the notifications.
        if keys is not None and _probe_handshake(address, port + 1, keys) == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            return ""
        return (
            f"it admits only its own job; set checkpoint_dir or {VARIABLE} to that job's checkpoint directory"
        )
    if mechanism == _WITH_KEYS and keys is None:
        return f"the server requires authentication; set {VARIABLE} to a key file created by `procguard keys`"
    if mechanism == _WITHOUT_KEYS and keys is not None:
        return (
            f"the server does not use authentication, but {VARIABLE} is set ({keys.origin}); start the "
            f"lighthouse with --keys, or unset {VARIABLE}"
        )
    if mechanism == _WITHOUT_KEYS:
        return _check_version(address, port, None) if is_lighthouse else ""
    if mechanism != _WITH_KEYS or keys is None:
        return ""
    mine = f"{keys.role} {keys.name}, {fingerprint(keys.public)}, of {keys.origin}"
    outcome = _probe_handshake(address, port, keys)
    if outcome == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
        return (
            f"the server rejected this key ({mine}): it was never listed, or was revoked; compare "
            f"{VARIABLE} with `procguard keys list`"
        )
    if outcome == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:
        return f"this key was created for a different lighthouse ({mine}); check {VARIABLE}"
    is_accepted = outcome == zmq.EVENT_HANDSHAKE_SUCCEEDED
    return _check_version(address, port, keys) if is_accepted and is_lighthouse else ""


def _check_version(address: str, port: int, keys: MemberKeys | None) -> str:
    with suppress(zmq.ZMQError), _probe_socket(address, keys) as dealer:
        dealer.connect(endpoint(address, port))
        dealer.send(LIGHTHOUSE_PROBE, zmq.NOBLOCK)
        if dealer.poll(int(_PROBE_TIMEOUT_S * 1000)) and is_legacy(dealer.recv()):
            return version_mismatch("the lighthouse")
    return ""


@contextmanager
def _probe_socket(address: str, keys: MemberKeys | None) -> Iterator[Socket]:
    ipv6: Options = {zmq.IPV6: int(":" in address)}
    context: Context = zmq.Context(io_threads=1)
    try:
        yield open_socket(context, zmq.DEALER, CLIENT | ipv6, keys.client_options() if keys else None)
    finally:
        context.destroy(linger=0)


_WITH_KEYS = b"CURVE"
_WITHOUT_KEYS = b"NULL"
_GREETING_BYTES = 64
_GREETING_PREFIX = b"\xff" + bytes(7) + b"\x01\x7f\x03\x00"
"""The start of a ZMTP 3.0 greeting. The server's reply names its security mechanism: CURVE or NULL."""
_MECHANISM = slice(12, 32)


def _probe_mechanism(host: str, port: int) -> tuple[bytes, str]:
    """Return the server's ZMTP security mechanism (empty if unknown) and its IP address."""
    greeting = b""
    address = ""
    with suppress(OSError), socket.create_connection((host, port), timeout=_PROBE_TIMEOUT_S) as probe:
        address = str(probe.getpeername()[0])
        probe.sendall(_GREETING_PREFIX)
        while len(greeting) < _GREETING_BYTES and (more := probe.recv(_GREETING_BYTES - len(greeting))):
            greeting += more
    return greeting[_MECHANISM].rstrip(b"\0"), address


def _probe_handshake(address: str, port: int, keys: MemberKeys | None) -> int:
    """Attempt a handshake and return its first monitor event, or 0 on timeout."""
    with _probe_socket(address, keys) as dealer:
        monitor = dealer.get_monitor_socket(_OUTCOMES)
        try:
            dealer.connect(endpoint(address, port))
            if not monitor.poll(int(_PROBE_TIMEOUT_S * 1000)):
                return 0
            number: int = struct.unpack("=Hi", monitor.recv_multipart()[0])[0]
            return number
        except zmq.ZMQError:
            return 0
        finally:
            dealer.disable_monitor()


_NO_RESPONSE = (0, zmq.EVENT_CONNECT_RETRIED)
_OUTCOMES = (
    zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_CONNECT_RETRIED
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)
