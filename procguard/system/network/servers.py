"""Helpers for ProcGuard's HTTP servers: listening sockets, reserved ports, and request timeouts."""

from __future__ import annotations

import errno
import io
import socket
import time
from http.server import BaseHTTPRequestHandler
from typing import Any, ClassVar

from procguard.errors import ConfigError

BIND_RETRY_S = 0.05


def listening_socket(
    host: str, port: int, backlog: int, *, host_key: str, port_key: str, wait_s: float = 0.0
) -> socket.socket:
    """Listen on the first address of ``host``.

    Args:
        port: The port, or 0 for any free one.
        host_key, port_key: The option names to cite in error messages.
        wait_s: How long to wait for an exiting process to release the port.

    Raises:
        ConfigError: The address cannot be bound.
    """
    hint = "use an address of this machine, or 0.0.0.0 for all interfaces"
    try:
        (family, kind, _, _, address), *_ = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        listener = socket.socket(family, kind)
    except OSError as error:
        raise ConfigError(f"{host_key} = {host!r}: {error.strerror}; {hint}") from None
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        _bind(listener, address, time.monotonic() + wait_s)
        listener.listen(backlog)
    except OSError as error:
        listener.close()
        if error.errno == errno.EADDRINUSE:
            raise ConfigError(
                f"{port_key} = {port} is in use on {host}; choose another port, or stop the process that "
                f"uses it (see `ss -ltnp 'sport = :{port}'`)"
            ) from None
        if error.errno == errno.EACCES:
            raise ConfigError(f"{port_key} = {port} requires root; choose a port above 1023") from None
        raise ConfigError(f"{host_key} = {host!r}: {error.strerror}; {hint}") from None
    return listener


def _bind(listener: socket.socket, address: Any, until: float) -> None:
    while True:
        try:
            return listener.bind(address)
        except OSError as error:
            if error.errno != errno.EADDRINUSE or time.monotonic() >= until:
                raise
        time.sleep(BIND_RETRY_S)


class ReservedPort:
    """Reserves a free port for a process that will bind it later.

    The port is bound but not listening. The kernel then never assigns it automatically, but a server that
    sets SO_REUSEADDR can still bind it explicitly.
    """

    def __init__(self) -> None:
        try:
            self._socket = socket.socket(socket.AF_INET6)
            self._socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)  # reserve the IPv4 port too
            any_address = "::"
        except OSError:  # a machine without IPv6
            self._socket = socket.socket()
            any_address = ""
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._socket.bind((any_address, 0))
        self.port: int = self._socket.getsockname()[1]

    def close(self) -> None:
        self._socket.close()


class DeadlineRequestHandler(BaseHTTPRequestHandler):
    """A request handler whose ``timeout`` covers reading the whole request.

    The standard timeout applies per read, so a client that trickles bytes could hold a thread for hours.
    """

    timeout: ClassVar[float]

    def setup(self) -> None:
        super().setup()
        self.rfile.close()
        self.rfile = io.BufferedReader(_DeadlineReader(self.connection, time.monotonic() + self.timeout))


class _DeadlineReader(io.RawIOBase):
    """Reads from a socket, and raises ``TimeoutError`` once the deadline has passed."""

    def __init__(self, connection: socket.socket, deadline: float) -> None:
        self._connection = connection
        self._deadline = deadline

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        left_s = self._deadline - time.monotonic()
        if left_s <= 0:
            raise TimeoutError
        self._connection.settimeout(left_s)
        return self._connection.recv_into(buffer)
