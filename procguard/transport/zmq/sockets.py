"""Opens and binds the ZeroMQ sockets between the lighthouse (the quorum server) and its clients.

libzmq's defaults can drop messages silently, use unbounded memory or hang at exit, so every relevant option
is set explicitly. A *subscriber* is a client that receives the lighthouse's failure notifications.

``rank_server`` uses the same options between the ranks of a replica.
"""

from __future__ import annotations

import errno
import math
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import zmq

from procguard.errors import UsageError
from procguard.transport.zmq.after_fork import MARKER_SNDBUF_BYTES
from procguard.wire.messages import ANSWER_BYTES_MAX, FRAME_BYTES_MAX

LINGER_MS = 1000
"""How long a close may wait to flush pending messages."""
HANDSHAKE_MS = 5000
CONNECT_TIMEOUT_MS = 2000
RECONNECT_MS = 20
RECONNECT_MS_MAX = 250
BACKLOG_COUNT = 4096
"""Large, because all clients reconnect simultaneously after a lighthouse restart."""
PEER_QUEUE_COUNT_MAX = 128
"""The lighthouse's high-water mark per client. It is low to limit the memory that large frames can use."""
MEMBER_QUEUE_COUNT_MAX = 1000
NOTICE_QUEUE_COUNT_MAX = 250
"""The high-water mark per subscriber. Beyond it, notifications are dropped and the subscriber resyncs.

At this size, a full queue fits in libzmq's initial allocation, so 1,000 stalled subscribers cost only 16 MiB.
"""
SUBSCRIPTION_BYTES_MAX = ONE_WAY_BYTES_MAX = 2048
"""The largest frame that a subscriber may send upstream: a subscription, or a message that needs no reply."""
CURVE_OVERHEAD_BYTES = 33
WAIT_S_MAX = 3600.0
PORT_MAX = (1 << 16) - 1
EPHEMERAL_PORTS_FILE = "/proc/sys/net/ipv4/ip_local_port_range"
_ZERO_COPY_RECV = 10
"""The libzmq context option ``ZMQ_ZERO_COPY_RECV`` (since 4.3.0), for which pyzmq has no constant."""

Socket = zmq.Socket[bytes]
Context = zmq.Context[Socket]
Options = dict[int, int | bytes]

COMMON_OPTIONS: Options = {
    zmq.LINGER: LINGER_MS,
    zmq.HANDSHAKE_IVL: HANDSHAKE_MS,
    # TCP keepalive detects an unreachable host within 25 s. ``TCP_MAXRT`` covers unacknowledged data.
    zmq.TCP_KEEPALIVE: 1,
    zmq.TCP_KEEPALIVE_IDLE: 10,
    zmq.TCP_KEEPALIVE_INTVL: 5,
    zmq.TCP_KEEPALIVE_CNT: 3,
    zmq.TCP_MAXRT: 25_000,
    zmq.SNDBUF: MARKER_SNDBUF_BYTES,  # lets a forked child find and close the socket (see ``after_fork``)
}
SERVER: Options = {
    zmq.BACKLOG: BACKLOG_COUNT,
    # Set a ZAP (authentication) domain so that libzmq requires ZMTP 3. Older protocol versions have no
    # handshake, so libzmq could mistake a stray HTTP request for an old client.
    zmq.ZAP_DOMAIN: b"procguard",
}
ROUTER: Options = SERVER | {
    zmq.SNDHWM: PEER_QUEUE_COUNT_MAX,
    zmq.RCVHWM: PEER_QUEUE_COUNT_MAX,
    zmq.MAXMSGSIZE: FRAME_BYTES_MAX,
    zmq.ROUTER_MANDATORY: 1,  # report an undeliverable reply instead of dropping it
    zmq.ROUTER_HANDOVER: 0,  # a new connection cannot take over another's routing ID
}
XPUB: Options = SERVER | {
    zmq.SNDHWM: NOTICE_QUEUE_COUNT_MAX,
    zmq.RCVHWM: PEER_QUEUE_COUNT_MAX,
    zmq.MAXMSGSIZE: SUBSCRIPTION_BYTES_MAX,
    zmq.XPUB_VERBOSE: 0,  # report only a topic's first subscriber
    zmq.XPUB_NODROP: 0,  # a slow subscriber must not block the others
}
CLIENT: Options = {
    zmq.RECONNECT_IVL: RECONNECT_MS,
    zmq.RECONNECT_IVL_MAX: RECONNECT_MS_MAX,
    zmq.CONNECT_TIMEOUT: CONNECT_TIMEOUT_MS,
    zmq.SNDHWM: MEMBER_QUEUE_COUNT_MAX,
    zmq.RCVHWM: MEMBER_QUEUE_COUNT_MAX,
    zmq.MAXMSGSIZE: ANSWER_BYTES_MAX,
}


def server_context() -> Context:
    """Return a context with zero-copy receive disabled, for servers that queue frames from many peers.

    By default, a queued frame pins the 8 KiB buffer that it was received into, even if it is a 60-byte
    heartbeat. After a burst from 1,000 clients, copying reduces memory from 173 to 96 MiB at the same speed.
    """
    context: Context = zmq.Context(io_threads=1)
    with suppress(zmq.ZMQError):  # an older libzmq just uses more memory
        context.set(_ZERO_COPY_RECV, 0)
    return context


def open_socket(context: Context, kind: int, options: Options, keys: Options | None = None) -> Socket:
    """Create a socket with ``COMMON_OPTIONS`` plus ``options``. ``keys`` enables CURVE encryption."""
    chosen = COMMON_OPTIONS | options | (keys or {})
    if keys:  # the size limit applies to the encrypted frame
        chosen[zmq.MAXMSGSIZE] = int(chosen.get(zmq.MAXMSGSIZE, -1)) + CURVE_OVERHEAD_BYTES
    opened = context.socket(kind)
    for option, value in chosen.items():
        opened.set(option, value)
    return opened


class BindErrorHints(NamedTuple):
    """Suggested fixes to append to bind errors. Each server has its own, because their options differ."""

    in_use: str
    port: str
    """How to choose another port, such as "with --port"."""
    address: str
    """The hint for all other errors, such as a non-local address."""


LIGHTHOUSE_BIND_HINTS = BindErrorHints(
    in_use=(
        "most likely by another lighthouse; stop it, or choose another port with --port (the next port is "
        "used for notifications)"
    ),
    port="with --port",
    address="--bind must be an address of this machine",
)


def bind_socket(server: Socket, bind: str, port: int, advice: BindErrorHints = LIGHTHOUSE_BIND_HINTS) -> int:
    """Bind a socket and return its port. Port 0 picks a free one.

    Raises:
        UsageError: The address is not local, or the port is in use or privileged.
    """
    _check_port(port, advice)
    address = _resolve_bind_address(bind)
    server.set(zmq.IPV6, int(":" in address or address == "*"))
    try:
        server.bind(endpoint(address, port or "*"))
    except zmq.ZMQError as error:
        raise UsageError(_bind_error_message(error, bind, port, advice)) from None
    return _last_endpoint(server)[1]


def bind_shared_port(servers: Sequence[Socket], reference: Socket, bind: str, port: int) -> int:
    """Bind all ``servers`` to one port with ``SO_REUSEPORT``, and return the port.

    ``notice_sockets`` needs several, because libzmq is slow with thousands of subscribers on one. The kernel
    load-balances connections across the sockets. Port 0 picks a free port.

    Args:
        reference: A socket that is already bound. The servers listen on the same IP address.
        bind: The configured address, for error messages only.

    Raises:
        UsageError: The port is in use or privileged.
    """
    _check_port(port, LIGHTHOUSE_BIND_HINTS)
    host = _last_endpoint(reference)[0]
    listening: list[socket.socket] = []
    try:
        for _ in servers:
            listening.append(_listen_shared(host, port))
            port = listening[0].getsockname()[1]
    except OSError as error:
        for tcp_socket in listening:
            tcp_socket.close()
        raise UsageError(_bind_error_message(error, bind, port, LIGHTHOUSE_BIND_HINTS)) from None
    for server, tcp_socket in zip(servers, listening, strict=True):
        server.set(zmq.IPV6, int(":" in host))
        server.set(zmq.USE_FD, tcp_socket.detach())
        server.bind(endpoint(host, port))
    return port


def _check_port(port: int, advice: BindErrorHints) -> None:
    if not 0 <= port <= PORT_MAX:
        raise UsageError(f"port {port} is not in 0..{PORT_MAX}; choose another one {advice.port}")


def _listen_shared(host: str, port: int) -> socket.socket:
    """Create a listening socket as libzmq does, but with ``SO_REUSEPORT``."""
    family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    listening = socket.socket(family, socket.SOCK_STREAM)
    try:
        if family == socket.AF_INET6:
            listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        # Mark the socket with a distinctive buffer size. A forked child finds the inherited sockets by this
        # marker and closes them, so that they do not stay open after the parent dies.
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, MARKER_SNDBUF_BYTES)
        listening.setblocking(False)
        listening.bind(address)
        listening.listen(BACKLOG_COUNT)
    except OSError:
        listening.close()
        raise
    return listening


def _last_endpoint(server: Socket) -> tuple[str, int]:
    host, _, port = server.get_string(zmq.LAST_ENDPOINT).rstrip("\0").removeprefix("tcp://").rpartition(":")
    return host.strip("[]"), int(port)


def endpoint(host: str, port: int | str) -> str:
    return f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"


def endpoint_with_reuseaddr(host: str, port: int) -> str:
    """Return an endpoint for ``connect`` that makes libzmq set ``SO_REUSEADDR`` on the outgoing socket.

    While the lighthouse is down, the kernel may pick the lighthouse's port for an outgoing connection.
    Without ``SO_REUSEADDR``, a restarted lighthouse could not bind that port until TIME_WAIT expires.

    libzmq sets the option only for endpoints of the form ``tcp://SOURCE;DESTINATION``. The source used here
    is ``[*]:0``, which means any address and port. libzmq requires the brackets. A specific address is
    unsafe: libzmq needs a file descriptor to look it up, and aborts if none is available.
    """
    return endpoint(host, port).replace("//", "//[*]:0;")


def milliseconds(timeout_s: float) -> int:
    """Convert a poll timeout to milliseconds. Rounding up keeps a short wait from becoming a busy loop."""
    return math.ceil(min(max(timeout_s, 0.0), WAIT_S_MAX) * 1000)


def _resolve_bind_address(bind: str) -> str:
    """Resolve a host name, because libzmq cannot bind to one. Prefer IPv4, as clients do."""
    if bind == "*":
        return bind
    try:
        found = socket.getaddrinfo(bind.strip("[]"), None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return bind
    ipv4 = [address for family, _, _, _, address in found if family == socket.AF_INET]
    addresses = ipv4 or [address for _, _, _, _, address in found]
    host, *_ = addresses[0]
    return str(host)


def _bind_error_message(error: zmq.ZMQError | OSError, bind: str, port: int, advice: BindErrorHints) -> str:
    if error.errno == errno.EADDRINUSE:
        return f"port {port} on {bind} is in use, {advice.in_use}{_ephemeral_port_hint(port)}"
    if error.errno == errno.EACCES:
        return f"permission denied for port {port} on {bind}; choose one above 1023 {advice.port}"
    return f"cannot listen on {bind!r}, port {port}: {error.strerror}; {advice.address}"


def _ephemeral_port_hint(port: int) -> str:
    """Return a hint if the port is ephemeral, because any outgoing connection may have taken it."""
    with suppress(OSError, ValueError), open(EPHEMERAL_PORTS_FILE, encoding="ascii") as file:
        first, last = map(int, file.read().split())
        if first <= port <= last:
            return (
                "; an outgoing connection may also be using it, so choose a port outside the ephemeral "
                f"range {first} to {last}"
            )
    return ""
