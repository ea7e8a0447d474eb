"""The network side of the server that merges the quorum requests and commit votes of a replica group.

``GroupCore`` holds the logic. The server runs in rank 0's *listener*, the helper process or thread that
monitors the trainer, and shares the listener's connection to the lighthouse. A single-rank group needs no
server, so the port is opened on demand.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from math import inf

from procguard.client.group.core import Answer, Effect, GroupCore, Request
from procguard.client.group.decisions import DecisionLog, Words
from procguard.errors import ProtocolError
from procguard.transport.base import RankServer
from procguard.wire.group_messages import GROUP, FromRank
from procguard.wire.listener_messages import Joined
from procguard.wire.protocol import Message

_log = logging.getLogger(__name__)

MESSAGES_PER_POLL_MAX = 1_000


class GroupService:
    """Connects a ``GroupCore`` to a server socket. It is idle until rank 0 has joined the lighthouse.

    Args:
        open_server: binds a server socket to the given local address.
        decisions: the memory for the ``DecisionLog``, which all listeners of the trainer share.
    """

    def __init__(self, open_server: Callable[[str], RankServer], decisions: Words | None = None) -> None:
        self._decisions = DecisionLog(decisions)
        self._open_server = open_server
        self._server: RankServer | None = None
        self._group: GroupCore | None = None

    def on_joined(self, joined: Joined) -> Joined:
        """Start the server if the trainer's ``Joined`` message gives an address to serve on.

        Returns the message, with the server's address filled in if there is a server.
        """
        hello = joined.hello
        if not joined.serve_at:
            return joined
        assert hello.claim is not None
        if self._server is None:
            self._server = self._open_server(joined.serve_at)
        if self._group is None:
            self._group = GroupCore(
                hello.token, hello.claim.incarnation, hello.group_world_size, self._decisions
            )
        self._group.rejoined(hello.claim.incarnation)
        return joined._replace(hello=hello._replace(group_address=self._server.address))

    def fds(self) -> tuple[int, ...]:
        """Return the file descriptors to poll for messages from the ranks. Also honor ``next_deadline``."""
        return (self._server.fileno(),) if self._server else ()

    def next_deadline(self) -> float:
        """Return the time at which to call ``run_once``, or 0 if messages are already waiting."""
        if self._server is None or self._group is None:
            return inf
        return 0.0 if self._server.has_input() else self._group.next_deadline()

    def run_once(self, now: float) -> list[Message]:
        """Handle timers and the ranks' messages. Return the messages to send to the lighthouse."""
        if self._server is None or self._group is None:
            return []
        effects: list[Effect] = []
        for peer, payload in self._server.drain(MESSAGES_PER_POLL_MAX):
            try:
                message = GROUP.decode(payload)
            except ProtocolError as error:
                _log.warning("A frame from a rank of this group was dropped: %s", error)
                continue
            if isinstance(message, FromRank):
                effects += self._group.receive_from_rank(peer, message, now)
        effects += self._group.time_passed(now)
        return self._perform(effects)

    def receive(self, message: Message, now: float) -> list[Message]:
        """Handle a message from the lighthouse. Return the messages to send back."""
        return [] if self._group is None else self._perform(self._group.receive(message, now))

    def close(self) -> None:
        if self._server is not None:
            self._server.close()

    def _perform(self, effects: list[Effect] | tuple[Effect, ...]) -> list[Message]:
        requests: list[Message] = []
        for effect in effects:
            if isinstance(effect, Answer):
                assert self._server is not None
                frame = GROUP.encode(effect.message)
                for peer in effect.peers:
                    self._server.send(peer, frame)  # a disconnected rank retries after reconnecting
            elif isinstance(effect, Request):
                requests.append(effect.message)
        return requests
