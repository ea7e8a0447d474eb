"""The transport interfaces between the lighthouse (the server that forms quorums) and its clients.

A client, such as a trainer, is called a *member*. It has a request/reply connection, and optionally a pub/sub
connection for failure notifications (*notices*). A *frame* is one message, as opaque bytes.

Every implementation guarantees the following (see tests/transport/test_contract.py):

- A connection delivers whole frames in order. A lost connection may drop frames silently.
- The transport assigns each connection a ``peer`` ID, which is unique among the current connections.
- ``send`` and ``publish`` never block. ``send`` returns False if the peer is gone or is not reading.
- ``publish`` may drop frames silently.
- The publisher is notified when a topic gains its first subscriber, and when it loses its last one.
- Every queue is bounded, and malformed input never raises an exception.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple, Protocol

ANY_HOLDER = "a holder of the job key"
"""The ``OperatorFrame.operator`` of a key that all users of a job share."""


class Frame(NamedTuple):
    """A frame received on a request connection. Replies are addressed to ``peer``."""

    peer: bytes
    payload: bytes


class OneWayFrame(NamedTuple):
    """A frame that a member sent with ``send_one_way``. It cannot be replied to."""

    payload: bytes


class OperatorFrame(NamedTuple):
    """A frame from a client that authenticated as an operator (administrator) named ``operator``."""

    peer: bytes
    payload: bytes
    operator: str


class GuestFrame(NamedTuple):
    """A frame from a client without the job key, which may only read the status and the list of nodes."""

    peer: bytes
    payload: bytes


class Subscribed(NamedTuple):
    """This topic has gained its first subscriber."""

    topic: bytes


class Unsubscribed(NamedTuple):
    """This topic's last subscriber has unsubscribed or disconnected."""

    topic: bytes


class HandshakeFailed(NamedTuple):
    """A connection failed its handshake, for example because it came from an HTTP client."""

    text: str


class DescriptorsLow(NamedTuple):
    """The process is close to its file descriptor limit, so new connections will soon fail."""

    files: int
    """The number of open file descriptors."""
    files_max: int


class KeyRefused(NamedTuple):
    """A peer was rejected because its key is not, or is no longer, on the allow-list."""

    counter: str
    """The name of the lighthouse metric that counts this kind of rejection."""
    text: str
    """A log message that identifies the peer."""


class AllowListReloaded(NamedTuple):
    """The file that lists the authorized keys has changed. ``text`` describes the change or the error."""

    text: str


Inbound = (
    Frame
    | OneWayFrame
    | OperatorFrame
    | GuestFrame
    | Subscribed
    | Unsubscribed
    | HandshakeFailed
    | DescriptorsLow
    | KeyRefused
    | AllowListReloaded
)


class LighthouseTransport(Protocol):
    """The lighthouse's side of the transport."""

    @property
    def port(self) -> int:
        """The port that members connect to."""
        ...

    @property
    def notice_port(self) -> int:
        """The port on which failure notifications are published."""
        ...

    def wait(self, timeout_s: float) -> None:
        """Block until there is input to drain, ``wake`` is called, or the timeout expires."""
        ...

    def drain(self, count_max: int) -> list[Inbound]:
        """Return up to ``count_max`` received frames and events, in order per connection. Never blocks.

        With authentication enabled, new connections stall until a call to ``drain`` checks their keys.
        """
        ...

    def send(self, peer: bytes, frame: bytes) -> bool:
        """Send a frame to a peer. Returns False if it was dropped."""
        ...

    def publish(self, frame: bytes) -> None:
        """Broadcast a frame. Subscribers receive it if it starts with one of their topics."""
        ...

    def wake(self) -> None:
        """Interrupt ``wait`` from a signal handler or another thread."""
        ...

    def close(self) -> None:
        """Flush pending frames for a bounded time, and close. Idempotent."""
        ...


class RankServer(Protocol):
    """The server that rank 0 of a replica group runs for the group's other ranks."""

    @property
    def address(self) -> str:
        """The ``host:port`` that the ranks connect to."""
        ...

    def fileno(self) -> int:
        """Return an edge-triggered descriptor. Poll it only after ``has_input`` has returned False."""
        ...

    def has_input(self) -> bool:
        """Whether there is something to drain."""
        ...

    def drain(self, count_max: int) -> list[Frame]:
        """Return up to ``count_max`` received frames, in order per connection. Never blocks."""
        ...

    def send(self, peer: bytes, frame: bytes) -> bool:
        """Send a frame to a rank. Returns False if it was dropped."""
        ...

    def close(self) -> None:
        """Flush pending frames for a bounded time, and close. Idempotent."""
        ...


class MemberTransport(Protocol):
    """A member's connections to the lighthouse."""

    def send(self, frame: bytes) -> bool:
        """Queue a frame for the lighthouse, even while disconnected. Return False if the queue is full."""
        ...

    def send_one_way(self, frame: bytes) -> bool:
        """Send a frame that needs no reply. Returns False if it was dropped.

        It uses the pub/sub connection if there is one, so that a lost packet on the request connection cannot
        delay the frame.
        """
        ...

    def listen(self, notice_port: int, topics: Iterable[bytes]) -> None:
        """Subscribe to these topics at the lighthouse's ``notice_port``, replacing earlier subscriptions."""
        ...

    def reconnect(self) -> None:
        """Drop the connection and its queued frames, and connect again."""
        ...

    def wait(self, timeout_s: float, fds: Iterable[int] = ()) -> list[int]:
        """Block until a frame or notification arrives, one of ``fds`` is readable, or the timeout expires.

        Returns the ``fds`` that are readable or at EOF.
        """
        ...

    def receive(self, count_max: int) -> list[bytes]:
        """Return up to ``count_max`` frames from the request connection, oldest first. Never blocks."""
        ...

    def notices(self, count_max: int) -> list[bytes]:
        """Return up to ``count_max`` notifications, with their topic prefix, oldest first. Never blocks."""
        ...

    def explain(self) -> str:
        """Diagnose why the server does not respond. May block for about a second.

        Returns a description of the key or version mismatch, or "" if there is none.
        """
        ...

    def close(self) -> None:
        """Flush pending frames for a bounded time, and close. Idempotent."""
        ...
