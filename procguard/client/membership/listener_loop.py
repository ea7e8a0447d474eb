"""The loop that runs a ``Session``: receive, ask the session, perform. Alike in a process and in a thread.

No decision about the job is made here. How the trainer is comes from a ``TrainerWatch``: the process watcher
in a listener process, the trainer's own status in a thread.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Sequence
from math import inf
from typing import Protocol

from procguard.client.group.service import GroupService
from procguard.client.membership.link import LinkEnd
from procguard.client.membership.session import (
    Effect,
    Reconnect,
    Session,
    SessionState,
    Subscribe,
    ToLighthouse,
    ToTrainer,
    TrainerStatus,
)
from procguard.errors import ProtocolError
from procguard.transport.base import MemberTransport
from procguard.transport.progress_channel import ProgressChannel
from procguard.wire import codec
from procguard.wire.listener_messages import FromTrainer, Joined
from procguard.wire.messages import Cause, CauseKind
from procguard.wire.progress_messages import Report
from procguard.wire.protocol import Message

_log = logging.getLogger(__name__)

FRAMES_MAX = 1
"""Read at once, of each connection: to find out that there are no more would take a notice 0.05 ms."""
REST_S = 0.005
"""After its trainer's death was told: the survivors need the CPU for what is published now, and this process
needs nothing of it."""
PROOF_WAIT_S = 0.2
"""After the link's end, how long the process watcher may take to say that the trainer is dead."""


class TrainerWatch(Protocol):
    """How the loop sees its trainer."""

    def fds(self) -> Sequence[int]:
        """Readable when the trainer may have died."""
        ...

    def look(self) -> tuple[TrainerStatus, Cause | None]:
        """The trainer as it is now, and the cause if it is dead."""
        ...


class ListenerLoop:
    """Runs one session until it is done.

    Args:
        watch: None where nothing but the link's end can tell of the trainer's death.
        group_service: serves the trainer's replica group, should it be the rank 0 of several.
        pause: lets so many seconds go by.
    """

    def __init__(
        self,
        session: Session,
        transport: MemberTransport,
        link: LinkEnd,
        watch: TrainerWatch | None,
        group_service: GroupService,
        clock: Callable[[], float] = time.monotonic,
        pause: Callable[[float], None] = time.sleep,
    ) -> None:
        self._session = session
        self._transport = transport
        self._codec = codec.ClientCodec(codec.WIRE)
        self._link = link
        self._watch = watch
        self._group_service = group_service
        self._clock = clock
        self._pause = pause
        self._link_open = True
        self._quit_at = inf

    def run(self) -> None:
        """Return when the trainer is reported dead, has left, or has no more use for this session."""
        while not self.is_over():
            self.run_once()

    def is_over(self) -> bool:
        """Whether nothing is left to do."""
        return self._session.state is SessionState.DONE or self._clock() >= self._quit_at

    def next_deadline(self) -> float:
        """When ``run_once`` is due, should nothing happen before."""
        return min(self._session.next_deadline(), self._group_service.next_deadline(), self._quit_at)

    def run_once(self) -> None:
        """Wait for the next thing to happen and deal with it."""
        watched = tuple(self._watch.fds()) if self._watch else ()
        fds = (*watched, *self._group_service.fds())
        if self._link_open:
            fds = (*fds, self._link.fileno())
        wait_s = self.next_deadline() - self._clock()
        ready = self._transport.wait(max(0.0, min(wait_s, 3600.0)), fds)
        now = self._clock()
        # What the trainer said, before that it is dead: who it was, and its uncaught exception.
        if self._link_open and self._link.fileno() in ready:
            self._receive_from_trainer(now)
        if any(fd in ready for fd in watched):
            self._look(now)
        self._send(self._group_service.run_once(now))
        for frame in self._transport.receive(FRAMES_MAX):
            self._receive(frame, now)
        for frame in self._transport.notices(FRAMES_MAX):
            if (message := self._decode(frame[frame.find(b"\0") + 1 :])) is not None:
                self._perform(self._session.receive_published(message, now))
        if now >= self._session.next_deadline():
            self._perform(self._session.time_passed(self._look(now), now))
        if self._session.is_left_behind:  # the trainer may be unable to report that itself
            ProgressChannel().send(Report(os.getpid(), is_left_behind=True))

    def _look(self, now: float) -> TrainerStatus:
        """See how the trainer is; its death goes to the session at once."""
        if self._watch is None:
            return TrainerStatus()
        trainer, cause = self._watch.look()
        if cause is not None:
            self._watch = None
            self._quit_at = inf
            self._perform(self._session.trainer_died(cause, trainer.step, now))
            self._pause(REST_S)
        return trainer

    def _receive_from_trainer(self, now: float) -> None:
        messages = self._link.receive()
        if messages is None:
            self._link_ended(now)
            return
        for message in messages:
            if isinstance(message, Joined):
                message = self._group_service.joined(message)  # noqa: PLW2901  # says where the group is served
            if isinstance(message, FromTrainer):
                self._perform(self._session.receive_from_trainer(message, now))

    def _link_ended(self, now: float) -> None:
        """The trainer is dead, or has dropped us for another listener: the process watcher knows which."""
        self._link_open = False
        if self._watch is None:
            self._perform(self._session.trainer_died(Cause(CauseKind.PROCESS_EXIT), 0, now))
            return
        self._look(now)
        if self._watch is not None:
            self._quit_at = now + PROOF_WAIT_S

    def _receive(self, frame: bytes, now: float) -> None:
        if (message := self._decode(frame)) is not None:
            self._perform(self._session.receive(message, now))
            self._send(self._group_service.receive(message, now))

    def _send(self, requests: list[Message]) -> None:
        """What the group asks of the lighthouse."""
        for request in requests:
            self._transport.send(self._codec.encode(request))

    def _perform(self, effects: tuple[Effect, ...]) -> None:
        for effect in effects:
            if isinstance(effect, ToLighthouse):
                send = self._transport.send_one_way if effect.one_way else self._transport.send
                send(self._codec.encode(effect.message))
            elif isinstance(effect, ToTrainer):
                self._link.send(effect.message)
            elif isinstance(effect, Subscribe):
                self._transport.listen(effect.notice_port, effect.topics)
            elif isinstance(effect, Reconnect):
                self._transport.reconnect()

    def _decode(self, frame: bytes) -> Message | None:
        try:
            return self._codec.decode(frame)
        except ProtocolError as error:
            _log.warning("A frame from the lighthouse was dropped: %s", error)
            return None
