"""The event loop of a *listener*, which sends a trainer's heartbeats and receives its failure notifications.

The listener is a separate process or a thread of the trainer, and talks to the trainer over a socket pair
(the *link*). The protocol logic is in the ``Session`` state machine, and this loop does its I/O.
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

MESSAGES_PER_READ = 1
"""Handle each message immediately. Polling for more first would delay a failure notification by 0.05 ms."""
YIELD_CPU_S = 0.005
"""How long to sleep after reporting the trainer's exit, so that surviving trainers get the CPU to react."""
EXIT_CONFIRMATION_TIMEOUT_S = 0.2
"""After the link closes, how long to wait for the OS to report the trainer's exit."""


class TrainerWatch(Protocol):
    """Monitors the trainer's status and detects its exit."""

    def fds(self) -> Sequence[int]:
        """Return descriptors that become readable when the trainer may have exited."""
        ...

    def poll(self) -> tuple[TrainerStatus, Cause | None]:
        """Return the trainer's current status and, if it has exited, the cause."""
        ...


class ListenerLoop:
    """Runs a ``Session`` to completion.

    Args:
        watch: monitors the trainer. If None, the trainer is assumed to have exited when the link closes.
        group_service: merges the requests of a multi-rank replica group. Active only on rank 0.
    """

    def __init__(
        self,
        session: Session,
        transport: MemberTransport,
        link: LinkEnd,
        watch: TrainerWatch | None,
        group_service: GroupService,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._session = session
        self._transport = transport
        self._codec = codec.ClientCodec(codec.WIRE)
        self._link = link
        self._watch = watch
        self._group_service = group_service
        self._clock = clock
        self._sleep = sleep
        self._link_open = True
        self._quit_at = inf

    def run(self) -> None:
        """Run until the trainer exits, leaves the job, or stops this listener."""
        while not self.is_over():
            self.run_once()

    def is_over(self) -> bool:
        return self._session.state is SessionState.DONE or self._clock() >= self._quit_at

    def next_deadline(self) -> float:
        """Return the time at which the next timer expires."""
        return min(self._session.next_deadline(), self._group_service.next_deadline(), self._quit_at)

    def run_once(self) -> None:
        watched = tuple(self._watch.fds()) if self._watch else ()
        fds = (*watched, *self._group_service.fds())
        if self._link_open:
            fds = (*fds, self._link.fileno())
        wait_s = self.next_deadline() - self._clock()
        ready = self._transport.wait(max(0.0, min(wait_s, 3600.0)), fds)
        now = self._clock()
        # Read the trainer's messages before checking for its exit. The messages carry the trainer's identity
        # and any uncaught exception, and the exit report needs both.
        if self._link_open and self._link.fileno() in ready:
            self._receive_from_trainer(now)
        if any(fd in ready for fd in watched):
            self._poll_trainer(now)
        self._send(self._group_service.run_once(now))
        for frame in self._transport.receive(MESSAGES_PER_READ):
            self._receive(frame, now)
        for frame in self._transport.notices(MESSAGES_PER_READ):
            topic_length = frame.find(b"\0") + 1
            message = self._decode(frame[topic_length:])
            if message is not None:
                self._perform(self._session.receive_published(message, now))
        if now >= self._session.next_deadline():
            self._perform(self._session.time_passed(self._poll_trainer(now), now))
        # If the other replicas have continued without this trainer, the trainer may be hung. Notify the local
        # process supervisor, which may restart the trainer if it does not recover.
        if self._session.is_left_behind:
            ProgressChannel().send(Report(os.getpid(), is_left_behind=True))

    def _poll_trainer(self, now: float) -> TrainerStatus:
        """Return the trainer's status. If the trainer has exited, report that to the session immediately."""
        if self._watch is None:
            return TrainerStatus()
        trainer, cause = self._watch.poll()
        if cause is not None:
            self._watch = None
            self._quit_at = inf
            self._perform(self._session.trainer_died(cause, trainer.step, now))
            self._sleep(YIELD_CPU_S)
        return trainer

    def _receive_from_trainer(self, now: float) -> None:
        messages = self._link.receive()
        if messages is None:
            self._link_ended(now)
            return
        for message in messages:
            if isinstance(message, Joined):
                message = self._group_service.on_joined(message)  # noqa: PLW2901
            if isinstance(message, FromTrainer):
                self._perform(self._session.receive_from_trainer(message, now))

    def _link_ended(self, now: float) -> None:
        self._link_open = False
        if self._watch is None:
            self._perform(self._session.trainer_died(Cause(CauseKind.PROCESS_EXIT), 0, now))
            return
        self._poll_trainer(now)
        if self._watch is not None:
            # A closed link does not prove an exit. If none follows, quit without reporting a live trainer as
            # failed.
            self._quit_at = now + EXIT_CONFIRMATION_TIMEOUT_S

    def _receive(self, frame: bytes, now: float) -> None:
        if (message := self._decode(frame)) is not None:
            self._perform(self._session.receive(message, now))
            self._send(self._group_service.receive(message, now))

    def _send(self, requests: list[Message]) -> None:
        for request in requests:
            self._transport.send(self._codec.encode(request))

    def _perform(self, effects: tuple[Effect, ...]) -> None:
        for effect in effects:
            if isinstance(effect, ToLighthouse):
                # A one-way message takes the other connection, where a lost request cannot delay it.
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
