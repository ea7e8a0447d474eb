"""A simulated trainer process with its listener (monitor process), for ``Scenario``."""

from __future__ import annotations

from typing import Any

from procguard.wire.messages import (
    Claim,
    Heartbeat,
    Hello,
    Incarnation,
    Participant,
    Phase,
    Process,
    QuorumClaim,
    QuorumFormed,
    QuorumRequest,
    Rank,
    Rejoin,
    Welcome,
    listener_topic,
)
from procguard.wire.protocol import Message

JOB = "train"


class Trainer:
    """One trainer process with its listener, as the lighthouse sees them."""

    def __init__(self, name: str, number: int) -> None:
        job_id, _, replica = name.rpartition(":")
        self.job_id = job_id or JOB
        self.replica_id, _, rank = replica.partition("/")
        self.group_rank = int(rank or 0)
        self.group_world_size = 1
        self.group_run = ""
        self.group_address = ""
        self.provenance = None
        self.token = f"token {number:010d}".encode()
        self.process = Process("host", "boot", 100 + number, 5_000 + number)
        self.trainer_peer = f"trainer {number}".encode()
        self.listener_peer = f"listener {number}".encode()
        self.topic = listener_topic(f"{number}".encode())
        self.min_replicas = 0
        self.progress_timeout_s = 0.0
        self.has_auto_timeout = False
        self.epoch = 0
        self.incarnation: Incarnation | None = None
        self.claimed: QuorumClaim | None = None
        self.sends_heartbeats = False
        self.over = False
        """Whether the lighthouse has ended this trainer's membership with a Rejoin message."""
        self.threaded = False
        self.stopped = False
        self.phase = Phase.STARTING
        self.progress = 0
        self.step = 0
        self.round = 0
        self.asks: QuorumRequest | None = None
        self.inbox: list[Any] = []

    def hello(self, *, claim: bool = False, topic: bool = False) -> Hello:
        return Hello(
            self.job_id,
            self.replica_id,
            self.token,
            self.process,
            self.group_rank,
            self.group_world_size,
            self.group_run,
            Claim(self.incarnation, self.claimed) if claim and self.incarnation else None,
            self.topic if topic else b"",
            self.group_address if topic else "",
            self.epoch,
            self.min_replicas,
            self.progress_timeout_s,
            provenance=self.provenance,
            rounds=self.round if self.group_world_size > 1 else 0,
            has_auto_timeout=self.has_auto_timeout,
        )

    def heartbeat(self) -> Heartbeat:
        assert self.incarnation is not None
        return Heartbeat(
            self.token, self.incarnation, self.threaded, self.stopped, self.phase, self.progress, self.step
        )

    def receive(self, message: Message) -> None:
        """Record a message and update the trainer's state as a real client would."""
        self.inbox.append(message)
        if isinstance(message, Welcome):
            self.incarnation = message.incarnation
            self.over = False
            self.epoch = max(self.epoch, message.epoch)
        elif isinstance(message, QuorumFormed):
            self.claimed = message.quorum.claim
            self.asks = None
        elif isinstance(message, Rejoin) and message.incarnation == self.incarnation:
            self.sends_heartbeats = False
            self.over = True
            self.asks = None


def participant(trainer: Trainer, **asks: Any) -> Participant:
    assert trainer.incarnation is not None
    plain = Participant(
        replica_id=trainer.replica_id,
        incarnation=trainer.incarnation,
        round=trainer.round,
        step=trainer.step,
        committed_in=0,
        world_size=trainer.group_world_size,
        address=f"http://{trainer.replica_id}",
        shrink_only=False,
        commit_failures=0,
        data=b"",
        ranks=tuple(
            [
                Rank(f"handle of {trainer.replica_id}", f"password of {trainer.replica_id}")
                for _ in range(trainer.group_world_size)
            ]
        ),
    )
    return plain._replace(**asks)
