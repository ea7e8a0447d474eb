"""Inputs (*events*) and outputs (*effects*) of ``Core``, the state machine of the lighthouse quorum server.

Both are plain values, so the real server, the simulator and tests can all drive the same core. They are
msgspec Structs, which are four times as fast to create as NamedTuples.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

from msgspec import Struct

from procguard.lighthouse.health.records import HealthOptions
from procguard.wire.messages import Beacon, NoticeBatch, Settings
from procguard.wire.protocol import Message


class LighthouseOptions(NamedTuple):
    settings: Settings
    min_replicas: int
    notice_port: int
    """The port on which failure notifications are published."""
    restarted: bool
    """Whether this lighthouse is a restart of an earlier one, whose replicas may reconnect."""
    health: HealthOptions = HealthOptions()
    owner: str = ""
    """The token of the launcher that started this lighthouse, if any."""
    launch: str = ""
    """The settings that identify that launcher's job."""
    webhook: str = ""
    """A digest of the webhook's URL, if there is one."""
    http_port: int = 0


class MessageReceived(Struct, frozen=True):
    """A valid message arrived. ``peer`` is the transport's opaque ID for the connection."""

    peer: bytes
    message: Message
    operator: str = ""
    """The sender's name if it authenticated as an operator (administrator), otherwise empty."""


class TopicSubscribed(Struct, frozen=True):
    """A pub/sub topic on the notification socket now has a subscriber."""

    topic: bytes


class TopicUnsubscribed(Struct, frozen=True):
    """A pub/sub topic on the notification socket has lost its last subscriber."""

    topic: bytes


class BatchEnded(Struct, frozen=True):
    """The event loop has read a batch of messages, and will continue reading.

    The core publishes notifications and decides quorums, but does not check deadlines.
    """


class TurnEnded(Struct, frozen=True):
    """The event loop has finished a *turn* (one iteration), which can include several batches of messages.

    A turn ends when no messages are left or its time limit expires. The core then checks deadlines, publishes
    notifications and decides quorums.
    """


class LoopStalled(Struct, frozen=True):
    """The lighthouse's own event loop was stalled for more than one heartbeat interval."""

    gap_s: float


Event = MessageReceived | TopicSubscribed | TopicUnsubscribed | BatchEnded | TurnEnded | LoopStalled


class SendMessage(Struct, frozen=True):
    """Send a message to several connections, encoding it only once."""

    peers: tuple[bytes, ...]
    message: Message


class Publish(Struct, frozen=True):
    """Broadcast a message to all subscribers of a job."""

    job_id: str
    message: NoticeBatch | Beacon


class PersistEpoch(Struct, frozen=True):
    """Write the epoch (the lighthouse's generation number) to disk before any later effect is performed."""

    epoch: int


class Log(Struct, frozen=True):
    """Write a log line; ``level`` as in ``logging``."""

    level: int
    text: str
    job_id: str = ""
    replica_id: str = ""
    event: dict[str, object] | None = None
    """A JSON payload to post to the alert webhook, if any."""


Effect = SendMessage | Publish | PersistEpoch | Log


class Outbox:
    """Collects the effects of the current ``Core.step`` call. Also holds cumulative event counters."""

    def __init__(self) -> None:
        self.effects: list[Effect] = []
        self.counters: Counter[str] = Counter()
        self._acks: list[SendMessage] = []
        self.deferred: list[tuple[Callable[..., None], tuple[Any, ...]]] = []
        self.withhold: Callable[[Log], bool] | None = None
        """A filter that returns True if it takes charge of posting an alert, which is then only logged."""
        self.observing: AbstractContextManager[None] = nullcontext()
        """Encloses what only serves the status, the report or alerts. The event loop sets its boundary."""

    def send(self, peer: bytes, message: Message) -> None:
        """Send a message to one connection. Does nothing if ``peer`` is empty."""
        if peer:
            self.effects.append(SendMessage((peer,), message))

    def acknowledge(self, peer: bytes, message: Message) -> None:
        """Queue a message to be sent after any pending failure notifications, which are more urgent."""
        self._acks.append(SendMessage((peer,), message))

    def log(self, text: str, job_id: str = "", replica_id: str = "", level: int = logging.INFO) -> None:
        self.effects.append(Log(level, text, job_id, replica_id))

    def alert(
        self,
        event: str,
        text: str,
        job_id: str,
        replica_id: str,
        step: int,
        level: int = logging.WARNING,
        **extra_fields: str,
    ) -> None:
        """Log ``text`` and post it to the alert webhook."""
        fields = {"event": event, "job_id": job_id, "replica_id": replica_id, "step": step, "text": text}
        alert = Log(level, text, job_id, replica_id, {**fields, **extra_fields})
        is_withheld = False
        with self.observing:
            is_withheld = self.withhold is not None and self.withhold(alert)
        self.effects.append(Log(level, text, job_id, replica_id) if is_withheld else alert)

    def defer(self, work: Callable[..., None], *arguments: Any) -> None:
        """Run ``work`` in a later ``Core.step`` call, so that it does not delay replies or notifications."""
        self.deferred.append((work, arguments))

    def run_deferred(self) -> None:
        while self.deferred:
            work, arguments = self.deferred.pop(0)
            work(*arguments)

    @property
    def has_pending(self) -> bool:
        return bool(self._acks or self.deferred)

    def release_acks(self) -> None:
        self.effects += self._acks
        self._acks.clear()

    def take(self) -> tuple[Effect, ...]:
        effects = tuple(self.effects)
        self.effects.clear()
        return effects
