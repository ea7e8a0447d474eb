"""The XPUB sockets on which the lighthouse (the quorum server) publishes failure notifications.

Each trainer's monitor process subscribes to a topic of its own. libzmq scans all topics of an XPUB whenever a
connection closes, so with a single XPUB, the exit of 3,000 trainers stalls the lighthouse for 9 s. The
subscribers are therefore sharded across several XPUBs that listen on the same port, and the kernel balances
connections among them.

One epoll descriptor watches all the sockets, because polling them individually is too slow. It is
edge-triggered: wait on it only after ``has_input`` has returned False.
"""

from __future__ import annotations

import select
from collections import Counter
from collections.abc import Iterator

import zmq

from procguard.transport.zmq.sockets import XPUB, Context, Options, Socket, bind_shared_port, open_socket

SOCKETS_COUNT = 16
READ_BUDGET_FACTOR = 4
"""``receive`` reads at most ``READ_BUDGET_FACTOR * count_max`` frames, including those it discards."""

# Plain ints, because an enum argument makes each call 20% slower.
_NOBLOCK = int(zmq.NOBLOCK)
_EVENTS = int(zmq.EVENTS)
_POLLIN = int(zmq.POLLIN)
_SUBSCRIBES = b"\1"
_UNSUBSCRIBES = b"\0"


class NoticeSockets:
    """Presents the XPUB sockets as one publisher. Call ``listen`` before ``publish``."""

    def __init__(self, context: Context, curve_options: Options | None) -> None:
        self._sockets = [open_socket(context, zmq.XPUB, XPUB, curve_options) for _ in range(SOCKETS_COUNT)]
        self._epoll = select.epoll()
        self._by_fd = {int(xpub.get(zmq.FD)): xpub for xpub in self._sockets}
        for fd in self._by_fd:
            self._epoll.register(fd, select.EPOLLIN)
        self._unread = dict(self._by_fd)
        """Sockets that may have unread input, which edge-triggered polling would not report again."""
        self._in_multipart: dict[Socket, bool] = {}
        self._subscribers: Counter[bytes] = Counter()
        """For each topic, the number of XPUB sockets on which it has a subscriber."""

    def listen(self, bound_socket: Socket, bind: str, port: int) -> int:
        """Listen on ``port`` at the same IP address as ``bound_socket``, and return the port.

        Port 0 picks a free one. ``bind`` is the configured address, and is used only in error messages.

        Raises:
            UsageError: the port is in use or not allowed.
        """
        return bind_shared_port(self._sockets, bound_socket, bind, port)

    def fileno(self) -> int:
        return self._epoll.fileno()

    def has_input(self) -> bool:
        while self._unread:
            fd, xpub = next(iter(self._unread.items()))
            if int(xpub.get(_EVENTS)) & _POLLIN:
                return True
            del self._unread[fd]
        return False

    def publish(self, frame: bytes) -> None:
        """Broadcast a frame. Subscribers receive it if it starts with one of their topics."""
        for xpub in self._sockets:
            xpub.send(frame, _NOBLOCK)
        self._unread |= self._by_fd  # after a send, libzmq may not signal pending input to epoll

    def receive(self, count_max: int) -> Iterator[tuple[zmq.Frame, bool]]:
        """Yield up to ``count_max`` pairs of ``(frame, is_multipart)`` from the subscribers.

        Subscriptions are deduplicated across sockets: only a topic's first subscribe and last unsubscribe are
        yielded. Fewer than ``count_max`` pairs means that no input is left, unless the ``READ_BUDGET_FACTOR``
        limit was reached.
        """
        for fd, _ in self._epoll.poll(0):
            self._unread[fd] = self._by_fd[fd]
        read_max = READ_BUDGET_FACTOR * count_max
        for fd, xpub in list(self._unread.items()):
            recv = xpub.recv
            try:
                while count_max > 0 and read_max > 0:
                    frame = recv(_NOBLOCK, False)
                    read_max -= 1
                    in_parts = self._in_multipart.get(xpub, False)
                    self._in_multipart[xpub] = frame.more
                    if self._track_subscription(frame.bytes):
                        count_max -= 1
                        yield frame, in_parts or frame.more
                self._unread[fd] = self._unread.pop(fd)  # read the other sockets first next time
                return
            except zmq.Again:
                del self._unread[fd]

    def _track_subscription(self, text: bytes) -> bool:
        """Update the subscription counts, and return False if the frame is a redundant (un)subscribe.

        A client that reconnects can briefly be subscribed on two sockets.
        """
        kind = text[:1]
        topic = text[1:]
        if kind == _SUBSCRIBES:
            self._subscribers[topic] += 1
            return self._subscribers[topic] == 1
        if kind == _UNSUBSCRIBES:
            self._subscribers[topic] -= 1
            if self._subscribers[topic] > 0:
                return False
            del self._subscribers[topic]
        return True

    def close(self) -> None:
        """Close the sockets. Pending frames are flushed for up to ``zmq.LINGER``."""
        self._epoll.close()
        for xpub in self._sockets:
            xpub.close()
