"""How our ZeroMQ sockets are opened and bound: every option and limit, in one place.

libzmq's defaults lose silently, grow without a bound or hang at exit, so each that matters is set on
purpose. Nothing here knows what the sockets are used for.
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
from procguard.transport.zmq.after_fork import MARK_BYTES
from procguard.wire.messages import ANSWER_BYTES_MAX, FRAME_BYTES_MAX

LINGER_MS = 1000
"""How long a close may take to get the last messages out."""
HANDSHAKE_MS = 5000
CONNECT_TIMEOUT_MS = 2000
RECONNECT_MS = 20
RECONNECT_MS_MAX = 250
BACKLOG_COUNT = 4096
"""Connections waiting to be accepted: a whole fleet comes back at once after a restart."""
PEER_QUEUE_COUNT_MAX = 128
"""Frames held at the lighthouse of, and for, each member. Few, as each may be FRAME_BYTES_MAX long."""
MEMBER_QUEUE_COUNT_MAX = 1000
NOTICE_QUEUE_COUNT_MAX = 250
"""Notices held for each listener that does not read; it loses what comes beyond, and asks for a resync. So
many fit the first piece of memory that libzmq takes for a queue: a thousand who never read cost 16 MiB."""
SUBSCRIPTION_BYTES_MAX = ONE_WAY_BYTES_MAX = 2048
"""What a listener can say on the connection on which it hears notices."""
CURVE_BYTES = 33
"""What encryption adds to each frame."""
WAIT_S_MAX = 3600.0
PORT_MAX = (1 << 16) - 1
LENT_PORTS_FILE = "/proc/sys/net/ipv4/ip_local_port_range"
_ZERO_COPY_RECV = 10
"""An option of libzmq's contexts since 4.3.0, for which pyzmq has no name."""

Socket = zmq.Socket[bytes]
Context = zmq.Context[Socket]
Options = dict[int, int | bytes]

EVERY_SOCKET: Options = {
    zmq.LINGER: LINGER_MS,
    zmq.HANDSHAKE_IVL: HANDSHAKE_MS,
    # A machine that vanished is noticed within 25 s, also while data for it is unacknowledged (MAXRT).
    zmq.TCP_KEEPALIVE: 1,
    zmq.TCP_KEEPALIVE_IDLE: 10,
    zmq.TCP_KEEPALIVE_INTVL: 5,
    zmq.TCP_KEEPALIVE_CNT: 3,
    zmq.TCP_MAXRT: 25_000,
    zmq.SNDBUF: MARK_BYTES,
}
SERVER: Options = {
    zmq.BACKLOG: BACKLOG_COUNT,
    # A domain that nobody serves changes nothing for our peers. It keeps out those older than ZMTP 3,
    # which libzmq lets in without a handshake, and with them HTTP, whose first letters look like one.
    zmq.ZAP_DOMAIN: b"procguard",
}
ROUTER: Options = SERVER | {
    zmq.SNDHWM: PEER_QUEUE_COUNT_MAX,
    zmq.RCVHWM: PEER_QUEUE_COUNT_MAX,
    zmq.MAXMSGSIZE: FRAME_BYTES_MAX,
    zmq.ROUTER_MANDATORY: 1,
    zmq.ROUTER_HANDOVER: 0,
}
XPUB: Options = SERVER | {
    zmq.SNDHWM: NOTICE_QUEUE_COUNT_MAX,
    zmq.RCVHWM: PEER_QUEUE_COUNT_MAX,
    zmq.MAXMSGSIZE: SUBSCRIPTION_BYTES_MAX,
    zmq.XPUB_VERBOSE: 0,
    zmq.XPUB_NODROP: 0,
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
    """For those who hold frames of many peers.

    libzmq by default leaves a frame in the buffer of 8 KiB that it was received into, which lives for as long
    as any frame in it: a heartbeat of 60 bytes that waits to be read then takes 8 KiB. Measured with 1,000
    members, after a burst: 173 MiB, and 96 when frames are copied out, at the same speed.
    """
    context: Context = zmq.Context(io_threads=1)
    with suppress(zmq.ZMQError):  # a libzmq that does not know it is merely larger
        context.set(_ZERO_COPY_RECV, 0)
    return context


def open_socket(context: Context, kind: int, options: Options, keys: Options | None = None) -> Socket:
    """A socket with these options, those that every one has, and the keys for what it says and hears."""
    chosen = EVERY_SOCKET | options | (keys or {})
    if keys:  # libzmq measures what comes over the wire
        chosen[zmq.MAXMSGSIZE] = int(chosen.get(zmq.MAXMSGSIZE, -1)) + CURVE_BYTES
    opened = context.socket(kind)
    for option, value in chosen.items():
        opened.set(option, value)
    return opened


class Advice(NamedTuple):
    """What to do about a place that cannot be listened at, in the words of whoever chose it."""

    in_use: str
    port: str
    address: str


LIGHTHOUSES_ADVICE = Advice(
    in_use=(
        "most likely by another lighthouse; stop it, or choose another port with --port (the next port is "
        "used for notifications)"
    ),
    port="with --port",
    address="--bind must be an address of this machine",
)


def bind_socket(server: Socket, bind: str, port: int, advice: Advice = LIGHTHOUSES_ADVICE) -> int:
    """Listen; 0 takes a free port. Returns the port.

    Raises:
        UsageError: the address is not of this machine, or the port is in use or not allowed.
    """
    _check_port(port, advice)
    address = _address(bind)
    server.set(zmq.IPV6, int(":" in address or address == "*"))
    try:
        server.bind(endpoint(address, port or "*"))
    except zmq.ZMQError as error:
        raise UsageError(_why_not_bound(error, bind, port, advice)) from None
    return _last_endpoint(server)[1]


def listen_together(servers: Sequence[Socket], beside: Socket, bind: str, port: int) -> int:
    """Have all of them listen on one port, at the address at which ``beside`` listens. The kernel shares the
    connections out. 0 takes a free port. Returns the port.

    Raises:
        UsageError: the port is in use or not allowed; it names ``bind``, which led to the address.
    """
    _check_port(port, LIGHTHOUSES_ADVICE)
    host = _last_endpoint(beside)[0]
    listening: list[socket.socket] = []
    try:
        for _ in servers:
            listening.append(_listen_shared(host, port))
            port = listening[0].getsockname()[1]
    except OSError as error:
        for one in listening:
            one.close()
        raise UsageError(_why_not_bound(error, bind, port, LIGHTHOUSES_ADVICE)) from None
    for server, one in zip(servers, listening, strict=True):
        server.set(zmq.IPV6, int(":" in host))
        server.set(zmq.USE_FD, one.detach())
        server.bind(endpoint(host, port))
    return port


def _check_port(port: int, advice: Advice) -> None:
    if not 0 <= port <= PORT_MAX:
        raise UsageError(f"port {port} is not in 0..{PORT_MAX}; choose another one {advice.port}")


def _listen_shared(host: str, port: int) -> socket.socket:
    """As libzmq listens; others of this user may listen on the same port."""
    family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    listening = socket.socket(family, socket.SOCK_STREAM)
    try:
        if family == socket.AF_INET6:
            listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, MARK_BYTES)  # forked children close it
        listening.setblocking(False)
        listening.bind(address)
        listening.listen(BACKLOG_COUNT)
    except OSError:
        listening.close()
        raise
    return listening


def _last_endpoint(server: Socket) -> tuple[str, int]:
    """The host and the port at which it listens."""
    host, _, port = server.get_string(zmq.LAST_ENDPOINT).rstrip("\0").removeprefix("tcp://").rpartition(":")
    return host.strip("[]"), int(port)


def endpoint(host: str, port: int | str) -> str:
    return f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"


def endpoint_from_shared_port(host: str, port: int) -> str:
    """An endpoint to connect to, from a local port that a server may bind all the same.

    Else a connection that was lent the port of a lighthouse that is away would keep it from the next one, and
    for a minute after its end. libzmq shares local ports where an origin is given; port 0 is any.

    For an origin other than ``*`` libzmq lists all interfaces at each attempt, and where no descriptor is
    left for that, it aborts the process. In brackets, for it takes no endpoint that begins with a ``*``.
    """
    return endpoint(host, port).replace("//", "//[*]:0;")


def milliseconds(timeout_s: float) -> int:
    """For a poll. Rounded up: rounding down to 0 would spin until the time is over."""
    return math.ceil(min(max(timeout_s, 0.0), WAIT_S_MAX) * 1000)


def _address(bind: str) -> str:
    """What ``bind`` stands for, IPv4 first, as members try it. libzmq knows interfaces, but no host names."""
    if bind == "*":
        return bind
    try:
        found = socket.getaddrinfo(bind.strip("[]"), None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return bind
    return str(min(found, key=lambda at: at[0] != socket.AF_INET)[4][0])


def _why_not_bound(error: zmq.ZMQError | OSError, bind: str, port: int, advice: Advice) -> str:
    if error.errno == errno.EADDRINUSE:
        return f"port {port} on {bind} is in use, {advice.in_use}{_if_lent(port)}"
    if error.errno == errno.EACCES:
        return f"permission denied for port {port} on {bind}; choose one above 1023 {advice.port}"
    return f"cannot listen on {bind!r}, port {port}: {error.strerror}; {advice.address}"


def _if_lent(port: int) -> str:
    """While a lighthouse is away, an outgoing connection of any program may get its port."""
    with suppress(OSError, ValueError), open(LENT_PORTS_FILE, encoding="ascii") as file:
        first, last = map(int, file.read().split())
        if first <= port <= last:
            return (
                "; an outgoing connection may also be using it, so choose a port outside the ephemeral "
                f"range {first} to {last}"
            )
    return ""
