"""Drive the lighthouse core through a scenario in virtual time and check the messages that it sends.

A ``Scenario`` simulates the trainers with their listeners, the transport and the clock. A test lists the
events and the expected results::

    scenario = Scenario()
    scenario.join("a", "b")
    scenario.request_quorum("a", "b")
    scenario.expect_quorum("a", "b")
    scenario.kill("b")
    scenario.expect_notice("b", CauseKind.PROCESS_EXIT)

While time advances, every trainer sends heartbeats unless it was silenced, and resends Hello when a
restarted lighthouse requests it. ``"a"`` is a replica ID, ``"other:a"`` is a replica of another job, and
``"a/1"`` is rank 1 of a replica group. If several processes share a name, it refers to the last one to join.
Each call is one batch of messages, unless it is made inside ``with scenario.one_batch():``.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import Any, TypeVar

from procguard.lighthouse.core import Core
from procguard.lighthouse.events import (
    Effect,
    Event,
    LighthouseOptions,
    Log,
    LoopStalled,
    MessageReceived,
    PersistEpoch,
    Publish,
    SendMessage,
    TopicSubscribed,
    TopicUnsubscribed,
    TurnEnded,
)
from procguard.wire.messages import (
    Beacon,
    Cause,
    CauseKind,
    HelloWanted,
    Leave,
    LeaveReason,
    Notice,
    NoticeBatch,
    Obituary,
    Quorum,
    QuorumFormed,
    QuorumRequest,
    QuorumWaiting,
    Reason,
    Settings,
    Welcome,
)
from procguard.wire.protocol import Message
from procguard.wire.snapshot_messages import JobView, MemberState, MemberView
from tests.lighthouse.trainer import JOB, Trainer, participant

SETTINGS = Settings(
    heartbeat_interval_s=0.1,
    heartbeat_timeout_s=1.0,
    thread_heartbeat_timeout_s=5.0,
    disconnect_grace_s=0.3,
    join_timeout_s=60.0,
)
EPOCH = 1_000
KILLED = Cause(CauseKind.PROCESS_EXIT, signal=9)
M = TypeVar("M")


class Scenario:
    """A lighthouse core with simulated members and a virtual clock.

    Attributes:
        effects: All effects that the core has returned, oldest first.
        notices: Published failure notifications that ``expect_notice`` has not consumed yet.
    """

    def __init__(
        self,
        *,
        min_replicas: int = 1,
        epoch: int = EPOCH,
        restarted: bool = False,
        settings: Settings = SETTINGS,
    ) -> None:
        self.now = 0.0
        self.settings = settings
        self.trainers: dict[str, Trainer] = {}
        self.effects: list[Effect] = []
        self.notices: list[Notice] = []
        self._by_peer: dict[bytes, Trainer] = {}
        self._hello_wanted: list[Trainer] = []
        self._numbers = count(1)
        self._tick = 1
        self._batches_open = 0
        self.start_lighthouse(epoch, min_replicas=min_replicas, restarted=restarted)

    def start_lighthouse(self, epoch: int, *, min_replicas: int = 1, restarted: bool = False) -> None:
        options = LighthouseOptions(self.settings, min_replicas, 29511, restarted)
        self.core = Core(options, epoch, self.now)

    def restart(self, epoch: int | None = None) -> None:
        """Restart the lighthouse, which loses all members and subscriptions."""
        self.start_lighthouse(epoch or self.core.epoch + 1, restarted=True)

    # --- the transport

    def step(self, event: Event) -> list[Effect]:
        """Pass one event to the core and return its effects."""
        effects = list(self.core.step(event, self.now))
        for effect in effects:
            self._perform(effect)
        return effects

    def send(self, peer: bytes, message: Message) -> list[Effect]:
        """Send one message in a batch of its own."""
        effects = self.step(MessageReceived(peer, message))
        self._end_batch()
        return effects

    @contextmanager
    def one_batch(self) -> Iterator[None]:
        """Deliver all messages sent inside the block as one batch."""
        self._batches_open += 1
        yield
        self._batches_open -= 1
        self._end_batch()

    def end_turn(self) -> list[Effect]:
        effects = self.step(TurnEnded())
        assert self.core.next_deadline() > self.now, "an expired deadline was not handled"
        return effects

    def _end_batch(self) -> None:
        if self._batches_open:
            return
        self.end_turn()
        while self._hello_wanted:
            trainer = self._hello_wanted.pop(0)
            self.reconnect(trainer)
            if trainer.asks:
                self.send(trainer.trainer_peer, trainer.asks)

    def _perform(self, effect: Effect) -> None:
        self.effects.append(effect)
        if isinstance(effect, SendMessage):
            for peer in effect.peers:
                assert peer, "a message was sent to an empty address"
                trainer = self._by_peer.get(peer)
                if trainer is None:
                    continue
                trainer.receive(effect.message)
                if isinstance(effect.message, HelloWanted) and trainer.incarnation:
                    self._hello_wanted.append(trainer)
        elif isinstance(effect, Publish) and isinstance(effect.message, NoticeBatch):
            self.notices += effect.message.notices
        else:
            assert isinstance(effect, Publish | PersistEpoch | Log)

    # --- what the trainers do

    def trainer(self, who: str | Trainer) -> Trainer:
        return self.trainers[who] if isinstance(who, str) else who

    def new_trainer(self, name: str, **traits: Any) -> Trainer:
        """Create a trainer that has not sent Hello yet."""
        trainer = Trainer(name, next(self._numbers))
        for trait, value in traits.items():
            assert hasattr(trainer, trait)
            setattr(trainer, trait, value)
        self._by_peer[trainer.trainer_peer] = self._by_peer[trainer.listener_peer] = trainer
        return trainer

    def join(self, *names: str, **traits: Any) -> Trainer:
        """Join new trainers whose listeners send heartbeats, and return the last trainer."""
        for name in names:
            trainer = self.new_trainer(name, **traits)
            self.rejoin(trainer)
            if trainer.incarnation:
                self.trainers[name] = trainer
        return trainer

    def rejoin(self, who: str | Trainer) -> None:
        """Send a Hello without a previous incarnation, as a trainer does when it joins or rejoins."""
        trainer = self.trainer(who)
        trainer.incarnation = None
        self.send(trainer.trainer_peer, trainer.hello())
        if trainer.incarnation:
            self.reconnect(trainer)

    def reconnect(self, *trainers: str | Trainer) -> None:
        """Connect each trainer's listener and send a Hello with the trainer's current incarnation."""
        for who in trainers:
            trainer = self.trainer(who)
            self.step(TopicSubscribed(trainer.topic))
            heard = len(trainer.inbox)
            self.send(trainer.listener_peer, trainer.hello(claim=True, topic=True))
            trainer.sends_heartbeats = any(isinstance(message, Welcome) for message in trainer.inbox[heard:])
            if trainer.sends_heartbeats:
                self.send_heartbeat(trainer)

    def send_heartbeat(self, *trainers: str | Trainer) -> None:
        for who in trainers:
            trainer = self.trainer(who)
            self.send(trainer.listener_peer, trainer.heartbeat())

    def silence(self, *trainers: str | Trainer) -> None:
        for who in trainers:
            self.trainer(who).sends_heartbeats = False

    def cut(self, who: str | Trainer) -> None:
        """Drop the listener's connection and stop its heartbeats."""
        self.silence(who)
        self.step(TopicUnsubscribed(self.trainer(who).topic))
        self.end_turn()

    def request_quorum(
        self, *trainers: str | Trainer, step: int | None = None, ttl_s: float = 600.0, **asks: Any
    ) -> None:
        """Request a quorum for the next round."""
        for who in trainers:
            trainer = self.trainer(who)
            trainer.round += 1
            trainer.step = trainer.step if step is None else step
            trainer.asks = QuorumRequest(trainer.token, ttl_s, participant(trainer, **asks))
            self.send(trainer.trainer_peer, trainer.asks)

    def repeat_request(self, who: str | Trainer) -> None:
        """Wait 0.1 s and repeat the current round's request, as if the response were lost."""
        self.advance(0.1)
        trainer = self.trainer(who)
        self.send(trainer.trainer_peer, QuorumRequest(trainer.token, 600.0, participant(trainer)))

    def leave(
        self,
        who: str | Trainer,
        step: int = 0,
        reason: LeaveReason = LeaveReason.UNSTATED,
        is_main: bool | None = None,
    ) -> None:
        trainer = self.trainer(who)
        trainer.sends_heartbeats = False
        assert trainer.incarnation is not None
        self.send(trainer.trainer_peer, Leave(trainer.token, trainer.incarnation, step, reason, is_main))

    def kill(self, *trainers: str | Trainer, cause: Cause = KILLED) -> None:
        """Simulate process exits. The listeners send the exit reports in one batch."""
        with self.one_batch():
            for who in trainers:
                trainer = self.trainer(who)
                trainer.sends_heartbeats = False
                self.send(
                    trainer.listener_peer, Obituary(trainer.job_id, trainer.token, trainer.process, cause)
                )

    # --- the clock

    def advance(self, seconds: float) -> None:
        """Advance the clock, sending periodic heartbeats and stopping at each deadline of the core."""
        end = self.now + seconds
        while self.now < end:
            beat_at = self._tick * self.settings.heartbeat_interval_s
            self.now = max(self.now, min(self.core.next_deadline(), beat_at, end))
            if self.now >= beat_at:
                self._tick += 1
                self._send_heartbeats()
            self._end_batch()

    def _send_heartbeats(self) -> None:
        for trainer in list(self.trainers.values()):
            if trainer.sends_heartbeats:
                self.step(MessageReceived(trainer.listener_peer, trainer.heartbeat()))

    def stall(self, seconds: float) -> None:
        """Simulate a stall of the lighthouse's event loop, during which it reads no messages."""
        self.now += seconds
        self.step(LoopStalled(seconds))
        while self._tick * self.settings.heartbeat_interval_s <= self.now:
            self._tick += 1

    # --- assertions

    def expect(self, who: str | Trainer, kind: type[M]) -> M:
        """Remove and return the first message of type ``kind`` from the trainer's inbox."""
        inbox = self.trainer(who).inbox
        for message in inbox:
            if isinstance(message, kind):
                inbox.remove(message)
                return message
        raise AssertionError(f"no {kind.__name__} for {who}; its inbox: {inbox}")

    def expect_nothing(self, who: str | Trainer, kind: type) -> None:
        found = [message for message in self.trainer(who).inbox if isinstance(message, kind)]
        assert not found, f"{who} got {found}"

    def expect_quorum(self, *names: str) -> Quorum:
        """Assert that exactly these members form one quorum and that each has received it."""
        quorums = [self.expect(name, QuorumFormed).quorum for name in names]
        assert all(quorum == quorums[0] for quorum in quorums)
        members = [self.trainer(name) for name in sorted(names)]
        assert [(p.replica_id, p.incarnation) for p in quorums[0].participants] == [
            (trainer.replica_id, trainer.incarnation) for trainer in members
        ]
        return quorums[0]

    def expect_no_quorum(self) -> None:
        for name in self.trainers:
            self.expect_nothing(name, QuorumFormed)

    def expect_waiting(self, who: str, reason: Reason, have: int, need: int) -> None:
        """Assert that the member receives the reason for its wait within one beacon interval."""
        self.expect_nothing(who, QuorumFormed)
        self.trainer(who).inbox.clear()
        self.advance(0.5)
        assert self.expect(who, QuorumWaiting)[:3] == (reason, have, need)

    def expect_notice(self, name: str, kind: CauseKind) -> Notice:
        replica_id = name.rpartition(":")[2].partition("/")[0]
        for notice in self.notices:
            if notice.replica_id == replica_id:
                assert notice.cause.kind is kind, notice
                self.notices.remove(notice)
                return notice
        raise AssertionError(f"no notice of {name} within {self.notices}")

    def expect_no_notice(self) -> None:
        assert self.notices == []

    # --- inspection

    def job(self, job_id: str = JOB) -> JobView:
        (view,) = self.core.snapshot(job_id, self.now).jobs
        return view

    def member(self, name: str) -> MemberView:
        job_id, _, replica = name.rpartition(":")
        replica_id = replica.partition("/")[0]
        (view,) = [m for m in self.job(job_id or JOB).members if m.replica_id == replica_id]
        return view

    def state(self, name: str) -> MemberState:
        return self.member(name).state

    def count(self, counter: str) -> int:
        return dict(self.core.snapshot("", self.now).counters).get(counter, 0)

    def beacons(self, job_id: str = JOB) -> list[Beacon]:
        return [
            effect.message
            for effect in self.effects
            if isinstance(effect, Publish) and effect.job_id == job_id and isinstance(effect.message, Beacon)
        ]

    def batches(self, job_id: str = JOB) -> list[NoticeBatch]:
        return [
            effect.message
            for effect in self.effects
            if isinstance(effect, Publish)
            and effect.job_id == job_id
            and isinstance(effect.message, NoticeBatch)
        ]
