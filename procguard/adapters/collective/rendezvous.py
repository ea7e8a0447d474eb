"""Connects the ranks of a quorum (the ranks that currently train together) in a TCP ring.

Each rank connects to its successor and accepts a connection from its predecessor. The connecting rank sends a
handshake message (a *greeting*) with its quorum ID. The accepting rank compares that ID with its own:

- If they match and the sender is the expected predecessor, the connection is accepted.
- If the sender's quorum is newer, the reply is deferred until the accepting rank has caught up.
- Otherwise, the connection is rejected.

Stray clients, such as port scanners, must not block or break a rendezvous. All sockets are therefore
nonblocking, greetings have a timeout, and the number of connections is bounded. If the job uses
authentication keys, both sides sign their greeting with the quorum's secret.

Everything runs on one I/O thread, which blocks only in ``Rendezvous.poll`` (and in DNS lookups). A rendezvous
has no overall timeout. The caller cancels it with ``Rendezvous.end``.
"""

from __future__ import annotations

import errno
import math
import os
import selectors
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from procguard.adapters.collective.links import (
    VERSION,
    Greeting,
    GreetingReader,
    Kind,
    Links,
    RingConfig,
    close_link,
    greet,
    prepare_socket,
    split_handle,
)
from procguard.errors import CollectiveError, ProtocolError
from procguard.system.wakeup import Wakeup

ACCEPT_COUNT_MAX = 32  # per poll, so that a connection flood cannot starve other work
CONNECTION_COUNT_MAX = 64  # limit on accepted connections that are not part of a ring
GREETING_TIMEOUT_S = 5.0
DEFERRED_REPLY_TIMEOUT_S = 60.0
ACCEPT_PAUSE_S = 0.1  # retry delay when file descriptors run out
RETRY_INTERVAL_S = 0.05
# A peer that refuses connections for this long is presumed dead. A slow start cannot explain the refusals,
# because each rank is already listening when the other ranks learn its address.
REFUSED_GRACE_S = 0.5


def _unregister(selector: selectors.BaseSelector, sock: socket.socket) -> None:
    if sock in selector.get_map():
        selector.unregister(sock)


class _OutgoingConnection:
    """The connection to the successor, retried until it gets a reply."""

    def __init__(self, config: RingConfig, selector: selectors.BaseSelector) -> None:
        self.config = config
        self._selector = selector
        self._name = config.name(config.successor)
        self._addresses: list[tuple[Any, ...]] = []
        self._attempts = 0
        self._reader = GreetingReader()
        self._refused_since: float | None = None
        self.sock: socket.socket | None = None
        self.is_answered = False
        self.last_error: OSError | None = None
        self.retry_at = 0.0

    def attempt(self) -> None:
        self.retry_at = math.inf
        try:
            if not self._addresses:
                host, port = split_handle(self.config.handles[self.config.successor])
                self._addresses = list(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
            family, kind, protocol, _, address = self._addresses[self._attempts % len(self._addresses)]
            self._attempts += 1
            self.sock = prepare_socket(socket.socket(family, kind, protocol))
            code = self.sock.connect_ex(address)
            if code not in (0, errno.EINPROGRESS):
                raise OSError(code, os.strerror(code))
            self._selector.register(self.sock, selectors.EVENT_WRITE, partial(self._on_connected, self.sock))
        except OSError as error:
            self._try_again(error)

    def _on_connected(self, sock: socket.socket) -> None:
        try:
            code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if code:
                raise OSError(code, os.strerror(code))
            self._reader = GreetingReader()
            greet(sock, Kind.HELLO, self.config)
            self._selector.modify(sock, selectors.EVENT_READ, partial(self._read_reply, sock))
        except OSError as error:
            self._try_again(error)

    def _read_reply(self, sock: socket.socket) -> None:
        try:
            greeting = self._reader.read(sock)
        except OSError as error:
            return self._try_again(error)
        except ProtocolError as error:
            raise self._error(f"{self._name} is {error}: the port belongs to another program now") from error
        if greeting is not None:
            self._check_reply(greeting, sock)

    def _check_reply(self, answer: Greeting, sock: socket.socket) -> None:
        config = self.config
        if answer.version != VERSION:
            raise self._error(f"{self._name} speaks ring version {answer.version}, this rank {VERSION}")
        if answer.kind == Kind.HELLO:  # TCP self-connect: nothing listens on the port
            return self._try_again(ConnectionRefusedError(errno.ECONNREFUSED, "nobody listens"))
        if answer != (VERSION, Kind.WELCOME, config.quorum_id, config.successor, config.world_size):
            raise self._error(f"{self._name} refused: its quorum has ended or has different ranks")
        if not self._reader.verify_signature(config.secret):
            raise self._error(f"{self._name} failed authentication")
        self.is_answered = True
        self._selector.modify(sock, selectors.EVENT_READ, self._on_disconnected)

    def _on_disconnected(self) -> None:
        # The successor sends nothing after its reply, so a readable socket means EOF.
        raise self._error(f"{self._name} left while the ring was being formed")

    def _try_again(self, error: OSError) -> None:
        self.close()
        now = time.monotonic()
        self.last_error = error
        self.retry_at = now + RETRY_INTERVAL_S
        if not isinstance(error, ConnectionRefusedError):
            self._refused_since = None
        elif self._refused_since is None:
            self._refused_since = now
        elif now - self._refused_since > REFUSED_GRACE_S:
            raise self._error(f"{self._name} refuses connections: its process has exited or shut down")

    def _error(self, reason: str) -> CollectiveError:
        return CollectiveError(f"{self.config}: {reason}", self.config.quorum_id)

    def close(self) -> None:
        if self.sock is not None:
            _unregister(self._selector, self.sock)
            close_link(self.sock)
            self.sock = None


@dataclass(eq=False)
class _Connection:
    """An accepted connection that is not part of a ring yet, and may never be."""

    sock: socket.socket
    expires_at: float
    reader: GreetingReader = field(default_factory=GreetingReader)
    greeting: Greeting | None = None


class _Acceptor:
    """Accepts connections, and picks out that of the predecessor by its greeting."""

    def __init__(self, listener: socket.socket, selector: selectors.BaseSelector) -> None:
        self._listener = listener
        self._selector = selector
        self._connections: list[_Connection] = []  # oldest first
        self._config: RingConfig | None = None  # from the latest quorum; kept after that quorum ends
        self._resume_accepting_at = math.inf
        self._is_open = False
        self.predecessor: socket.socket | None = None
        selector.register(listener, selectors.EVENT_READ, self._accept)

    def expect_predecessor(self, config: RingConfig) -> None:
        """Start accepting the predecessor for a new quorum. It may already have connected."""
        self._config = config
        self._is_open = config.world_size > 1
        for connection in [connection for connection in self._connections if connection.greeting is not None]:
            self._handle_greeting(connection)

    def refuse(self) -> None:
        """Reject further connections for the latest quorum."""
        self._is_open = False

    def close(self) -> None:
        self.refuse()
        if self.predecessor is not None:
            _unregister(self._selector, self.predecessor)
            close_link(self.predecessor)
            self.predecessor = None

    def close_all(self) -> None:
        self.close()
        for connection in list(self._connections):
            self._drop(connection)
        _unregister(self._selector, self._listener)
        self._listener.close()

    def next_timer(self) -> float:
        return min([self._resume_accepting_at, *(connection.expires_at for connection in self._connections)])

    def expire(self, now: float) -> None:
        for connection in [connection for connection in self._connections if connection.expires_at <= now]:
            self._drop(connection)
        if self._resume_accepting_at <= now:
            self._resume_accepting_at = math.inf
            self._selector.register(self._listener, selectors.EVENT_READ, self._accept)

    def _accept(self) -> None:
        for _ in range(ACCEPT_COUNT_MAX):
            try:
                sock = prepare_socket(self._listener.accept()[0])
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError:  # out of file descriptors or memory; back off to avoid a busy loop
                self._selector.unregister(self._listener)
                self._resume_accepting_at = time.monotonic() + ACCEPT_PAUSE_S
                return
            if len(self._connections) >= CONNECTION_COUNT_MAX:
                silent = (connection for connection in self._connections if connection.greeting is None)
                self._drop(next(silent, self._connections[0]))
            connection = _Connection(sock, time.monotonic() + GREETING_TIMEOUT_S)
            self._connections.append(connection)
            self._selector.register(sock, selectors.EVENT_READ, partial(self._read_greeting, connection))

    def _read_greeting(self, connection: _Connection) -> None:
        """Read from a connection, unless an earlier event in the same ``poll`` call has dropped it."""
        if connection not in self._connections:
            return
        if connection.greeting is not None:
            return self._drop(connection)  # the peer disconnected or violated the handshake
        try:
            connection.greeting = connection.reader.read(connection.sock)
        except (OSError, ProtocolError):
            return self._drop(connection)
        if connection.greeting is not None:
            self._handle_greeting(connection)

    def _handle_greeting(self, connection: _Connection) -> None:
        """Accept or reject a connection, or defer the reply if the peer is in a newer quorum."""
        config = self._config
        greeting = connection.greeting
        assert greeting is not None
        if config is None or (greeting.version == VERSION and greeting.quorum_id > config.quorum_id):
            connection.expires_at = time.monotonic() + DEFERRED_REPLY_TIMEOUT_S
            return
        awaited = (VERSION, Kind.HELLO, config.quorum_id, config.predecessor, config.world_size)
        is_predecessor = self._is_open and self.predecessor is None and greeting == awaited
        is_predecessor = is_predecessor and connection.reader.verify_signature(config.secret)
        try:
            greet(connection.sock, Kind.WELCOME if is_predecessor else Kind.REFUSE, config)
        except OSError:
            is_predecessor = False
        if not is_predecessor:
            return self._drop(connection)
        self._connections.remove(connection)
        self.predecessor = connection.sock
        self._selector.modify(
            connection.sock, selectors.EVENT_READ, partial(self._check_predecessor, connection.sock, config)
        )

    def _check_predecessor(self, sock: socket.socket, config: RingConfig) -> None:
        """Raise if the predecessor has disconnected. If it sent data instead, leave that for the ring."""
        try:
            is_alive = bool(sock.recv(1, socket.MSG_PEEK))
        except OSError:
            is_alive = False
        if not is_alive:
            name = config.name(config.predecessor)
            message = f"{config}: {name} left while the ring was being formed"
            raise CollectiveError(message, config.quorum_id)
        self._selector.unregister(sock)

    def _drop(self, connection: _Connection) -> None:
        self._connections.remove(connection)
        _unregister(self._selector, connection.sock)
        close_link(connection.sock)


class Rendezvous:
    """Connects this rank to its two ring neighbors, once per quorum."""

    def __init__(self, listener: socket.socket, wakeup: Wakeup) -> None:
        self._selector = selectors.PollSelector()  # unlike epoll, poll shares no state with forked children
        self._selector.register(wakeup, selectors.EVENT_READ, wakeup.clear)
        self._acceptor = _Acceptor(listener, self._selector)
        self._outgoing: _OutgoingConnection | None = None

    def begin(self, config: RingConfig) -> None:
        """Start connecting to this rank's neighbors in a new quorum. Call ``poll`` to make progress."""
        self.end()
        self._acceptor.expect_predecessor(config)
        if config.world_size > 1:
            self._outgoing = _OutgoingConnection(config, self._selector)

    def poll(self) -> None:
        """Wait for events and handle them. Raises ``CollectiveError`` if the ring cannot be formed."""
        now = time.monotonic()
        self._acceptor.expire(now)
        if self._outgoing is not None and self._outgoing.retry_at <= now:
            self._outgoing.attempt()
        timer = min(
            self._acceptor.next_timer(), math.inf if self._outgoing is None else self._outgoing.retry_at
        )
        for key, _ in self._selector.select(None if timer == math.inf else max(timer - now, 0)):
            respond: Callable[[], None] = key.data
            respond()

    def links(self) -> Links | None:
        """Return both connections, or None until both are established. The caller must close them."""
        successor = self._outgoing
        predecessor = self._acceptor.predecessor
        if successor is None or successor.sock is None or not successor.is_answered or predecessor is None:
            return None
        links = Links(predecessor, successor.sock)
        for sock in links:
            _unregister(self._selector, sock)
        self._outgoing = None
        self._acceptor.predecessor = None
        self._acceptor.refuse()
        return links

    def describe_wait(self) -> tuple[str, tuple[int, ...]]:
        """Describe what the rendezvous is waiting for, and list the ranks. Thread-safe."""
        successor = self._outgoing
        reasons = []
        ranks = []
        if successor is not None and not successor.is_answered:
            error = f" (last: {successor.last_error})" if successor.last_error else ""
            ranks.append(successor.config.successor)
            reasons.append(f"{successor.config.name(ranks[-1])} to answer{error}")
        if successor is not None and self._acceptor.predecessor is None:
            ranks.append(successor.config.predecessor)
            reasons.append(f"{successor.config.name(ranks[-1])} to connect")
        return " and ".join(reasons) or "this rank's own I/O thread", tuple(ranks)

    def end(self) -> None:
        """Abandon any ring that is forming, and reject further connections for the latest quorum."""
        self._acceptor.close()
        if self._outgoing is not None:
            self._outgoing.close()
            self._outgoing = None

    def close(self) -> None:
        self.end()
        self._acceptor.close_all()
        self._selector.close()
