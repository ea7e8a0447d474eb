"""``NoticeSockets``: the lighthouse's publishers, several XPUB sockets that share one port.

They publish failure notifications to the *listeners*, which are the monitor processes of the trainers.

libzmq scans all topics of an XPUB whenever one of its connections closes, and each listener has its own
topic. With a single XPUB, the end of a 3,000-trainer job blocks the lighthouse, and so all other jobs, for
9 s. The kernel distributes connections among the sockets on a port, so each socket has few topics.

Polling the sockets individually would take longer than the rest of the lighthouse's loop, so one epoll
descriptor watches them all. That descriptor is edge-triggered: wait on it only after ``has_input`` has
returned False.
"""

from __future__ import annotations

import select
from collections import Counter
from collections.abc import Iterator

import zmq

from procguard.transport.zmq.sockets import XPUB, Context, Options, Socket, listen_together, open_socket

SOCKETS_COUNT = 16
SILENT_SHARE_MAX = 4
"""The limit on the frames that ``receive`` reads, including skipped ones, as a multiple of ``count_max``."""

# Plain ints, because an enum argument makes each call 20% slower.
_NOBLOCK = int(zmq.NOBLOCK)
_EVENTS = int(zmq.EVENTS)
_POLLIN = int(zmq.POLLIN)
_SUBSCRIBES, _UNSUBSCRIBES = b"\1", b"\0"


class NoticeSockets:
    """The XPUB sockets. Call ``listen`` before publishing."""

    def __init__(self, context: Context, curve_options: Options | None) -> None:
        self._sockets = [open_socket(context, zmq.XPUB, XPUB, curve_options) for _ in range(SOCKETS_COUNT)]
        self._epoll = select.epoll()
        self._by_fd = {int(one.get(zmq.FD)): one for one in self._sockets}
        for fd in self._by_fd:
            self._epoll.register(fd, select.EPOLLIN)
        self._unread = dict(self._by_fd)
        """Sockets that may have input that their edge-triggered descriptor no longer signals."""
        self._in_parts: dict[Socket, bool] = {}
        """For each socket, whether it is in the middle of a multipart message."""
        self._subscribers: Counter[bytes] = Counter()
        """The number of sockets with a subscriber, by topic."""

    def listen(self, reference: Socket, bind: str, port: int) -> int:
        """Listen on the host address of the bound socket ``reference``, and return the port.

        Port 0 picks a free one. ``bind`` is the configured address, and is used only in error messages.

        Raises:
            UsageError: the port is in use or not allowed.
        """
        return listen_together(self._sockets, reference, bind, port)

    def fileno(self) -> int:
        """Return the descriptor to poll after ``has_input`` has returned False."""
        return self._epoll.fileno()

    def has_input(self) -> bool:
        """Whether there may be something to read now."""
        while self._unread:
            fd, one = next(iter(self._unread.items()))
            if int(one.get(_EVENTS)) & _POLLIN:
                return True
            del self._unread[fd]
        return False

    def publish(self, frame: bytes) -> None:
        """Send a frame to every subscriber whose topic is a prefix of it."""
        for one in self._sockets:
            one.send(frame, _NOBLOCK)
        self._unread |= self._by_fd  # sending may consume a descriptor's input signal

    def receive(self, count_max: int) -> Iterator[tuple[zmq.Frame, bool]]:
        """Yield up to ``count_max`` frames from listeners, and whether each is part of a multipart message.

        Subscription frames are skipped, except for a topic's first subscription and last unsubscription.
        Reading stops early if too many frames are skipped (see ``SILENT_SHARE_MAX``). Unless that happens,
        a result of fewer than ``count_max`` frames means that no input is left.
        """
        for fd, _ in self._epoll.poll(0):
            self._unread[fd] = self._by_fd[fd]
        read_max = SILENT_SHARE_MAX * count_max
        for fd, one in list(self._unread.items()):
            recv = one.recv
            try:
                while count_max > 0 and read_max > 0:
                    frame = recv(_NOBLOCK, False)
                    read_max -= 1
                    in_parts, self._in_parts[one] = self._in_parts.get(one, False), frame.more
                    if self._is_first_or_last(frame.bytes):
                        count_max -= 1
                        yield frame, in_parts or frame.more
                self._unread[fd] = self._unread.pop(fd)  # read the other sockets first next time
                return
            except zmq.Again:
                del self._unread[fd]

    def _is_first_or_last(self, text: bytes) -> bool:
        """Update a topic's subscriber count, and return whether the frame should be yielded.

        Returns False if another socket also has a subscriber for the topic, as after a reconnect.
        """
        kind, topic = text[:1], text[1:]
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
        """Close the sockets, allowing the linger time for pending frames."""
        self._epoll.close()
        for one in self._sockets:
            one.close()
