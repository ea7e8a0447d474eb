"""What goes into the lighthouse's core and what comes out: its options, events and effects.

Events go in by ``Core.step``, effects come out as its return value. Both are plain values, so that tests, the
service and the simulator drive the same core. A Struct is made in a quarter of the time of a NamedTuple.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

from msgspec import Struct

from procguard.lighthouse.health.records import HealthOptions
from procguard.wire.messages import Beacon, NoticeBatch, Settings
from procguard.wire.protocol import Message


class LighthouseOptions(NamedTuple):
    """How a lighthouse is set up."""

    settings: Settings
    min_replicas: int
    notice_port: int
    restarted: bool
    """An earlier lighthouse used the same state directory: its members may be about to come back."""
    health: HealthOptions = HealthOptions()


class MessageReceived(Struct, frozen=True):
    """A valid message. ``peer`` is the connection's address, chosen by the transport."""

    peer: bytes
    message: Message
    operator: str = ""
    """The operator who sent it, proved by a key; empty for everybody else."""


class TopicSubscribed(Struct, frozen=True):
    """The topic has a subscriber now."""

    topic: bytes


class TopicUnsubscribed(Struct, frozen=True):
    """The topic has no subscriber any more."""

    topic: bytes


class BatchEnded(Struct, frozen=True):
    """A batch of messages was read and the inbox holds more: deadlines must wait, all else is decided."""


class TurnEnded(Struct, frozen=True):
    """The loop has read its inbox: deadlines are checked, notices published, quorums decided."""


class LoopStalled(Struct, frozen=True):
    """The lighthouse's own loop did not run for longer than a heartbeat interval."""

    gap_s: float


Event = MessageReceived | TopicSubscribed | TopicUnsubscribed | BatchEnded | TurnEnded | LoopStalled


class SendMessage(Struct, frozen=True):
    """Send one message to some connections. It is encoded once."""

    peers: tuple[bytes, ...]
    message: Message


class Publish(Struct, frozen=True):
    """Publish to every listener of a job."""

    job_id: str
    message: NoticeBatch | Beacon


class PersistEpoch(Struct, frozen=True):
    """Write the epoch to disk before any later effect is performed."""

    epoch: int


class Log(Struct, frozen=True):
    """Write a log line; ``level`` as in ``logging``."""

    level: int
    text: str
    job_id: str = ""
    replica_id: str = ""
    event: dict[str, object] | None = None
    """Also post this to the webhook."""


Effect = SendMessage | Publish | PersistEpoch | Log


class Outbox:
    """Effects of the current step, and counters of what happened since the start."""

    def __init__(self) -> None:
        self.effects: list[Effect] = []
        self.counters: Counter[str] = Counter()
        self._acks: list[SendMessage] = []
        self.put_off: list[tuple[Callable[..., None], tuple[Any, ...]]] = []

    def send(self, peer: bytes, message: Message) -> None:
        """Send to one connection; an empty address is nobody's."""
        if peer:
            self.effects.append(SendMessage((peer,), message))

    def acknowledge(self, peer: bytes, message: Message) -> None:
        """Send once the notices of this batch are published: the survivors come first."""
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
        **more: str,
    ) -> None:
        """Log an incident and post it to the webhook."""
        fields = {"event": event, "job_id": job_id, "replica_id": replica_id, "step": step, "text": text}
        self.effects.append(Log(level, text, job_id, replica_id, {**fields, **more}))

    def later(self, work: Callable[..., None], *arguments: Any) -> None:
        """Do this when the next step begins, unless that tells what follows from a batch of messages: nobody
        need wait for it."""
        self.put_off.append((work, arguments))

    def catch_up(self) -> None:
        """Do what was put off, in its order."""
        while self.put_off:
            work, arguments = self.put_off.pop(0)
            work(*arguments)

    @property
    def holds_back(self) -> bool:
        """Whether there are acknowledgements, or work, for later."""
        return bool(self._acks or self.put_off)

    def release_acks(self) -> None:
        """Let the acknowledgements follow what is in the outbox."""
        self.effects += self._acks
        self._acks.clear()

    def take(self) -> tuple[Effect, ...]:
        """Empty the outbox."""
        effects = tuple(self.effects)
        self.effects.clear()
        return effects
