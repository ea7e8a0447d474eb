"""The transport interfaces for the lighthouse and its members.

``zmq`` implements them, and the tests have an in-memory implementation. Both pass one contract suite
(tests/transport/test_contract.py). Frames are opaque bytes here. Every implementation guarantees:

- A connection delivers whole frames in order. A lost connection may drop frames silently.
- The transport chooses each peer's address. It does not reuse an address while that peer is known.
- ``send`` and ``publish`` never block. ``send`` returns False if the peer is gone or is not reading.
- ``publish`` may drop frames silently.
- The publisher is notified when a topic gains its first subscriber, and when it loses its last one.
- Every queue is bounded, and no frame from a peer can make a method raise.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple, Protocol


class Frame(NamedTuple):
    """Bytes from a member's connection."""

    peer: bytes
    payload: bytes


class OneWayFrame(NamedTuple):
    """Bytes from a notification connection, which cannot carry a reply."""

    payload: bytes


class OperatorFrame(NamedTuple):
    """Bytes from a connection that authenticated with an operator key. ``operator`` is the key's name."""

    peer: bytes
    payload: bytes
    operator: str


class Subscribed(NamedTuple):
    """This topic has gained its first subscriber."""

    topic: bytes


class Unsubscribed(NamedTuple):
    """The last connection that subscribed to this topic has unsubscribed, closed or been lost."""

    topic: bytes


class HandshakeFailed(NamedTuple):
    """A client connected that does not use ProcGuard's protocol, such as an HTTP client."""

    text: str


class DescriptorsLow(NamedTuple):
    """The process is close to its file descriptor limit, so new connections will soon fail."""

    files: int
    """The number of open file descriptors."""
    files_max: int


class KeyRefused(NamedTuple):
    """A peer was rejected because its key is not, or is no longer, on the allow-list."""

    counter: str
    """The name of the counter to increment."""
    text: str
    """A log message that identifies the peer."""


class AllowListReloaded(NamedTuple):
    """The allow-list file has changed. ``text`` describes the change or the error."""

    text: str


Inbound = (
    Frame
    | OneWayFrame
    | OperatorFrame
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
        """Return up to ``count_max`` received items, in order per connection. Never blocks.

        With authentication enabled, this also admits new connections.
        """
        ...

    def send(self, peer: bytes, frame: bytes) -> bool:
        """Send a frame to a peer. Returns False if it was dropped."""
        ...

    def publish(self, frame: bytes) -> None:
        """Send a frame to every subscriber whose topic is a prefix of it."""
        ...

    def wake(self) -> None:
        """Interrupt ``wait`` from a signal handler or another thread."""
        ...

    def close(self) -> None:
        """Flush pending frames for a bounded time, and close. Idempotent."""
        ...


class RankServer(Protocol):
    """The server through which rank 0 of a replica group serves the other ranks."""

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
    """A member's side: a request connection, and optionally a second one for notifications."""

    def send(self, frame: bytes) -> bool:
        """Queue a frame for the lighthouse, even while disconnected. Return False if the queue is full."""
        ...

    def send_one_way(self, frame: bytes) -> bool:
        """Send a frame that needs no reply, on the notification connection if there is one.

        A lost packet delays only its own TCP connection, so a frame sent this way is not held up by losses on
        the request connection. Returns False if the frame was dropped.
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
        """Return frames from the lighthouse, oldest first. Never blocks.

        A TCP socket can connect to itself if nothing listens on a local port. The member then receives its
        own frames, which this method discards.
        """
        ...

    def notices(self, count_max: int) -> list[bytes]:
        """Published frames, topic included, oldest first. Never blocks."""
        ...

    def explain(self) -> str:
        """Check whether a key or version mismatch keeps the server from responding.

        Returns a description of the mismatch, or "" if there is none. The check may take a second.
        """
        ...

    def close(self) -> None:
        """Flush pending frames for a bounded time, and close. Idempotent."""
        ...
