"""The event loop of a listener, which sends a trainer's heartbeats and receives its failure notifications.

The loop passes messages to a ``Session`` and performs the I/O that the session requests. It makes no
decisions about the job. The *link* is the listener's connection to the trainer.

A ``TrainerWatch`` provides the trainer's state. In a separate listener process, the state comes from the
process watcher. In a thread of the trainer, it is the trainer's own status.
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
"""Frames per read of a connection. Polling for a second frame would delay a notification by 0.05 ms."""
YIELD_CPU_S = 0.005
"""How long to sleep after reporting the trainer's exit, so that surviving trainers get the CPU to react."""
EXIT_CONFIRMATION_TIMEOUT_S = 0.2
"""How long the process watcher may take to confirm the trainer's exit after the link has closed."""


class TrainerWatch(Protocol):
    """The loop's view of its trainer."""

    def fds(self) -> Sequence[int]:
        """Return descriptors that become readable when the trainer may have exited."""
        ...

    def look(self) -> tuple[TrainerStatus, Cause | None]:
        """Return the trainer's current status and, if it has exited, the cause."""
        ...


class ListenerLoop:
    """Runs one session until it is done.

    Args:
        watch: provides the trainer's state. If None, a closed link counts as the trainer's exit.
        group_service: serves the trainer's replica group if the trainer is rank 0 of a multi-rank group.
        pause: sleeps for a number of seconds.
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
        """Run until the trainer's exit is reported, or the trainer leaves or stops this session."""
        while not self.is_over():
            self.run_once()

    def is_over(self) -> bool:
        """Return whether the loop should exit."""
        return self._session.state is SessionState.DONE or self._clock() >= self._quit_at

    def next_deadline(self) -> float:
        """Return when ``run_once`` is due if no event arrives earlier."""
        return min(self._session.next_deadline(), self._group_service.next_deadline(), self._quit_at)

    def run_once(self) -> None:
        """Wait for the next event and handle it."""
        watched = tuple(self._watch.fds()) if self._watch else ()
        fds = (*watched, *self._group_service.fds())
        if self._link_open:
            fds = (*fds, self._link.fileno())
        wait_s = self.next_deadline() - self._clock()
        ready = self._transport.wait(max(0.0, min(wait_s, 3600.0)), fds)
        now = self._clock()
        # Read the trainer's messages first. They contain the trainer's identity and any uncaught exception,
        # which the exit report needs.
        if self._link_open and self._link.fileno() in ready:
            self._receive_from_trainer(now)
        if any(fd in ready for fd in watched):
            self._poll_trainer(now)
        self._send(self._group_service.run_once(now))
        for frame in self._transport.receive(FRAMES_MAX):
            self._receive(frame, now)
        for frame in self._transport.notices(FRAMES_MAX):
            if (message := self._decode(frame[frame.find(b"\0") + 1 :])) is not None:
                self._perform(self._session.receive_published(message, now))
        if now >= self._session.next_deadline():
            self._perform(self._session.time_passed(self._poll_trainer(now), now))
        # Notify the local supervisor that the peers continued without this replica. The stalled trainer may
        # be unable to report that itself.
        if self._session.is_left_behind:
            ProgressChannel().send(Report(os.getpid(), is_left_behind=True))

    def _poll_trainer(self, now: float) -> TrainerStatus:
        """Return the trainer's status, and pass its exit to the session immediately."""
        if self._watch is None:
            return TrainerStatus()
        trainer, cause = self._watch.look()
        if cause is not None:
            self._watch = None
            self._quit_at = inf
            self._perform(self._session.trainer_died(cause, trainer.step, now))
            self._pause(YIELD_CPU_S)
        return trainer

    def _receive_from_trainer(self, now: float) -> None:
        messages = self._link.receive()
        if messages is None:
            self._link_ended(now)
            return
        for message in messages:
            if isinstance(message, Joined):
                # adds the group server's address
                message = self._group_service.joined(message)  # noqa: PLW2901
            if isinstance(message, FromTrainer):
                self._perform(self._session.receive_from_trainer(message, now))

    def _link_ended(self, now: float) -> None:
        """Handle a closed link. The process watcher shows whether the trainer has exited."""
        self._link_open = False
        if self._watch is None:
            self._perform(self._session.trainer_died(Cause(CauseKind.PROCESS_EXIT), 0, now))
            return
        self._poll_trainer(now)
        if self._watch is not None:
            self._quit_at = now + EXIT_CONFIRMATION_TIMEOUT_S

    def _receive(self, frame: bytes, now: float) -> None:
        if (message := self._decode(frame)) is not None:
            self._perform(self._session.receive(message, now))
            self._send(self._group_service.receive(message, now))

    def _send(self, requests: list[Message]) -> None:
        """Send the group's requests to the lighthouse."""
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
