"""The ZeroMQ server that rank 0 of a replica group runs for the group's other ranks.

It usually lives in rank 0's monitor process, and the ranks connect with ``ZmqMemberTransport``. If
authentication is enabled, all ranks of a group share one key pair, and the server accepts no other.
"""

from __future__ import annotations

import errno
import os
import select
from contextlib import suppress

import zmq

from procguard.errors import UsageError
from procguard.system.network.peer_ports import candidate_ports
from procguard.transport.base import Frame
from procguard.transport.zmq.authenticator import Authenticator
from procguard.transport.zmq.keys import MemberKeys
from procguard.transport.zmq.sockets import (
    ROUTER,
    BindErrorHints,
    Context,
    Socket,
    bind_socket,
    endpoint,
    open_socket,
)
from procguard.wire.messages import ANSWER_BYTES_MAX

ALL_INTERFACES = "*"
BIND_ERROR_HINTS = BindErrorHints(
    in_use="by another program; stop it, choose another port, or use 0 to pick a free port",
    port="or use 0 to pick a free port",
    address="use an address of this machine",
)
_NOBLOCK = int(zmq.NOBLOCK)


class ZmqRankServer:
    """Implements ``RankServer`` with a ROUTER socket.

    Args:
        host: the address that the ranks connect to.
        keys: None disables authentication.
        bind: the address to listen on. Defaults to ``host``, or to all interfaces if ``host`` is not local.
        port: the port to listen on, or 0 for any free port.

    Raises:
        UsageError: the port is in use, or ``bind`` is not a local address.
    """

    def __init__(
        self, host: str, keys: MemberKeys | None = None, *, bind: str | None = None, port: int = 0
    ) -> None:
        self._owner_pid = os.getpid()
        self._closed = False
        self._context: Context = zmq.Context(io_threads=1)
        server = keys.as_server() if keys else None
        self._authenticator = Authenticator(self._context, server.allowed) if server else None
        curve_options = server.server_options() if server else None
        self._router = open_socket(self._context, zmq.ROUTER, ROUTER, curve_options)
        self._epoll: select.epoll | None = None
        if self._authenticator:
            self._epoll = select.epoll()  # ``fileno`` must cover the ROUTER and the authenticator
            for watched in (self._router, self._authenticator.socket):
                self._epoll.register(int(watched.get(zmq.FD)), select.EPOLLIN)
        try:
            port = self._listen(host, bind, port)
        except UsageError:
            self.close()
            raise
        self.address = endpoint(host, port).removeprefix("tcp://")

    def _listen(self, host: str, bind: str | None, port: int) -> int:
        """Bind the first free port. With port 0, ``PROCGUARD_PORT_RANGE`` can list several candidates."""
        *others, last = candidate_ports(port)
        for candidate in others:
            with suppress(UsageError):
                return self._bind(host, bind, candidate)
        return self._bind(host, bind, last)

    def _bind(self, host: str, bind: str | None, port: int) -> int:
        if bind is not None:
            return bind_socket(self._router, bind, port, BIND_ERROR_HINTS)
        try:
            return bind_socket(self._router, host, port, BIND_ERROR_HINTS)
        except UsageError:
            return bind_socket(self._router, ALL_INTERFACES, port, BIND_ERROR_HINTS)

    def fileno(self) -> int:
        return self._epoll.fileno() if self._epoll else int(self._router.get(zmq.FD))

    def has_input(self) -> bool:
        return _readable(self._router) or (
            self._authenticator is not None and _readable(self._authenticator.socket)
        )

    def drain(self, count_max: int) -> list[Frame]:
        frames: list[Frame] = []
        if self._authenticator:
            self._authenticator.serve(count_max)
        with suppress(zmq.Again):
            for _ in range(count_max):
                parts = self._router.recv_multipart(_NOBLOCK)
                if len(parts) == 2:
                    frames.append(Frame(*parts))
        return frames

    def send(self, peer: bytes, frame: bytes) -> bool:
        if len(frame) > ANSWER_BYTES_MAX:
            return False
        try:
            self._router.send_multipart([peer, frame], zmq.NOBLOCK)
        except zmq.ZMQError as error:
            if error.errno not in (errno.EHOSTUNREACH, errno.EAGAIN):
                raise
            return False
        return True

    def close(self) -> None:
        # A forked child must not close its parent's sockets.
        if self._closed or self._owner_pid != os.getpid():
            return
        self._closed = True
        self._router.close()
        if self._authenticator and self._epoll:
            self._authenticator.close()
            self._epoll.close()
        self._context.term()


def _readable(watched: Socket) -> bool:
    return bool(int(watched.get(zmq.EVENTS)) & zmq.POLLIN)
