"""Serves a replica group beside rank 0's session: the shell around ``GroupCore``.

One loop runs both (``listener_loop``), so the group's requests go out on the session's own connection. The
port is opened when the trainer says that it is rank 0 of several, not before: most groups have one rank.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from math import inf

from procguard.client.group.core import Answer, Effect, GroupCore, Request
from procguard.errors import ProtocolError
from procguard.transport.base import RankServer
from procguard.wire.group_messages import GROUP, FromRank
from procguard.wire.listener_messages import Joined
from procguard.wire.protocol import Message

_log = logging.getLogger(__name__)

DRAIN_MAX = 1_000


class GroupService:
    """One place to serve at, from the first ``joined`` of a rank 0 to ``close``.

    Args:
        open_server: opens the place, at an address of this machine.
    """

    def __init__(self, open_server: Callable[[str], RankServer]) -> None:
        self._open_server = open_server
        self._server: RankServer | None = None
        self._group: GroupCore | None = None

    def joined(self, joined: Joined) -> Joined:
        """Serve the group of the trainer that has joined, if it wants that; its Hello then says where."""
        hello = joined.hello
        if not joined.serve_at:
            return joined
        assert hello.claim is not None
        if self._server is None:
            self._server = self._open_server(joined.serve_at)
        if self._group is None:
            self._group = GroupCore(hello.token, hello.claim.incarnation, hello.group_world_size)
        self._group.rejoined(hello.claim.incarnation)
        return joined._replace(hello=hello._replace(group_address=self._server.address))

    def fds(self) -> tuple[int, ...]:
        """Readable when there may be something to take in; ask ``next_deadline`` after that too."""
        return (self._server.fileno(),) if self._server else ()

    def next_deadline(self) -> float:
        """When ``run_once`` is due: at once (0) while something waits to be taken in."""
        if self._server is None or self._group is None:
            return inf
        return 0.0 if self._server.has_input() else self._group.next_deadline()

    def run_once(self, now: float) -> list[Message]:
        """Take in the ranks' messages; returns those for the lighthouse."""
        if self._server is None or self._group is None:
            return []
        effects: list[Effect] = []
        for peer, payload in self._server.drain(DRAIN_MAX):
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
        """Take in a message of the lighthouse; returns those for it."""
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
                    self._server.send(peer, frame)  # one that is gone asks again where it comes back
            elif isinstance(effect, Request):
                requests.append(effect.message)
        return requests
