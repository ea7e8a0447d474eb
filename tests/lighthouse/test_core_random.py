"""Property test of the lighthouse core with valid messages, lost connections and delays in random order.

The simulated peers do not follow the client protocol. They make true and false claims about their earlier
membership, send heartbeats after they have failed, and report the exit of live processes. The invariants must
hold after every step.
"""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from procguard.lighthouse import admission, join_requests, member_list
from procguard.lighthouse.core import BEACON_INTERVAL_S
from procguard.lighthouse.events import (
    BatchEnded,
    Effect,
    LoopStalled,
    MessageReceived,
    Publish,
    SendMessage,
    TopicSubscribed,
    TopicUnsubscribed,
)
from procguard.lighthouse.members import Job, Member
from procguard.lighthouse.timers import Timer
from procguard.system.deadlines import Timeouts
from procguard.wire.codec import decode, encode
from procguard.wire.messages import (
    Beacon,
    Cause,
    CauseKind,
    Claim,
    Incarnation,
    Kill,
    Leave,
    NoticeBatch,
    Obituary,
    Phase,
    QuorumClaim,
    QuorumFormed,
    QuorumId,
    QuorumRequest,
    QuorumWaiting,
    Resync,
)
from procguard.wire.snapshot_messages import MemberState, SnapshotRequest
from tests.lighthouse.scenario import EPOCH, SETTINGS, Scenario
from tests.lighthouse.trainer import Trainer, participant

LIMITS = {
    (admission, "JOBS_MAX"): 2,
    (admission, "MEMBERS_MAX"): 4,
    (join_requests, "TOPICS_MAX"): 6,
    (member_list, "DEAD_TOKENS_MAX"): 3,
    (member_list, "ENDED_KEPT_MAX"): 2,
}
TRAINERS_MAX = 8

GROUP = "d"
"""The only replica group with two ranks. All others have one rank."""

names = st.sampled_from([*"aabbccde", "a", "b", "c", "d", "d/1", "d/1", "other:a", "other:b", "third:a"])
trainer_indices = st.integers(0, TRAINERS_MAX - 1)
epochs = st.sampled_from([EPOCH - 1, EPOCH - 1, EPOCH, EPOCH + 1])
incarnations = st.builds(Incarnation, epochs, st.integers(1, 4))
quorums = st.builds(
    QuorumClaim,
    st.builds(QuorumId, epochs, st.integers(1, 9)),
    st.lists(st.tuples(st.sampled_from("abcd"), incarnations), max_size=4).map(tuple),
    formation=st.integers(0, 3),
    lease_s=st.sampled_from([0.0, 2.0, 45.0]),
)
sometimes = st.sampled_from([False, False, False, True])
seldom = st.sampled_from([False] * 9 + [True])


class CheckedScenario(Scenario):
    """A scenario that checks each message as the core sends it."""

    def __init__(self, **options: Any) -> None:
        self.memberships: dict[QuorumId, tuple[Any, ...]] = {}
        super().__init__(**options)

    def start_lighthouse(self, epoch: int, **options: Any) -> None:
        super().start_lighthouse(epoch, **options)
        self.noticed: set[tuple[str, str, Incarnation]] = set()
        self.seqs: dict[str, int] = {}
        self.beacon_since = self.now

    def _perform(self, effect: Effect) -> None:
        super()._perform(effect)
        if isinstance(effect, SendMessage | Publish):
            assert decode(encode(effect.message)) == effect.message
        if isinstance(effect, SendMessage) and isinstance(effect.message, QuorumFormed):
            self._check_quorum(effect.message)
        if isinstance(effect, Publish) and isinstance(effect.message, NoticeBatch):
            self._check_notices(effect.job_id, effect.message)

    def _check_quorum(self, formed: QuorumFormed) -> None:
        quorum_id, job_id, participants, *_ = formed.quorum
        ids = [p.replica_id for p in participants]
        assert ids == sorted(set(ids))
        membership = (job_id, *((p.replica_id, p.incarnation) for p in participants))
        assert self.memberships.setdefault(quorum_id, membership) == membership

    def _check_notices(self, job_id: str, batch: NoticeBatch) -> None:
        assert batch.seq == self.seqs.get(job_id, 0) + 1
        self.seqs[job_id] = batch.seq
        for notice in batch.notices:
            ended = (job_id, notice.replica_id, notice.incarnation)
            assert ended not in self.noticed, "published twice"
            self.noticed.add(ended)

    def take_hello_wanted(self) -> list[Trainer]:
        """Return and clear the trainers that have a pending request for a Hello."""
        trainers = list(dict.fromkeys(self._hello_wanted))
        self._hello_wanted.clear()
        return trainers

    def turn(self) -> None:
        """End a loop iteration, and check that waiting members learn in time why they have no quorum."""
        effects = self.end_turn()
        heard = {effect.job_id for effect in effects if isinstance(effect, Publish)}
        received = {
            peer
            for effect in effects
            if isinstance(effect, SendMessage) and isinstance(effect.message, QuorumWaiting)
            for peer in effect.peers
        }
        beacon = any(isinstance(effect, Publish) and isinstance(effect.message, Beacon) for effect in effects)
        if not beacon and self.now < self.beacon_since + BEACON_INTERVAL_S:
            return
        self.beacon_since = self.now
        for job in self.core.members.jobs.values():
            assert job.job_id in heard
            assert {m.request_peer for m in job.live() if m.request} <= received


class Chaos(RuleBasedStateMachine):
    """Applies random events to the lighthouse core and checks its invariants after each one."""

    def __init__(self) -> None:
        super().__init__()
        self.scenario = CheckedScenario(settings=SETTINGS._replace(standing_lease_s=2.0))
        self.trainers: list[Trainer] = []
        self.undo = pytest.MonkeyPatch()
        for (module, limit), value in LIMITS.items():
            self.undo.setattr(module, limit, value)

    def teardown(self) -> None:
        self.undo.undo()

    def trainer(self, index: int) -> Trainer:
        return self.trainers[index % len(self.trainers)]

    def send(self, peer: bytes, message: Any) -> None:
        assert decode(encode(message)) == message, "only valid messages reach the core"
        self.scenario.step(MessageReceived(peer, message))

    @initialize(
        names=st.lists(names, min_size=1, max_size=5, unique=True),
        restarted=st.booleans(),
        in_quorum=st.booleans(),
    )
    def begin(self, names: list[str], restarted: bool, in_quorum: bool) -> None:
        """Start and connect the first trainers, optionally after a lighthouse restart."""
        if restarted:
            self.scenario.restart()
        for name in names:
            self.start(name, 0, 1.0, False)
        for index in range(len(names)):
            self.reconnect(index)
        if in_quorum:
            self.all_request(set(), rounds=0)

    @rule(
        name=names,
        min_replicas=st.sampled_from([0, 0, 0, 1, 2]),
        progress_timeout_s=st.sampled_from([0.0, 1.0]),
        threaded=sometimes,
    )
    def start(self, name: str, min_replicas: int, progress_timeout_s: float, threaded: bool) -> None:
        trainer = self.scenario.new_trainer(name)
        if trainer.replica_id == GROUP:
            trainer.group_world_size = 2
        trainer.min_replicas, trainer.threaded = min_replicas, threaded
        trainer.progress_timeout_s = progress_timeout_s
        self.trainers = [*self.trainers, trainer][-TRAINERS_MAX:]
        self.send(trainer.trainer_peer, trainer.hello())
        trainer.incarnation = trainer.incarnation or Incarnation(EPOCH, 1)

    @rule(index=trainer_indices)
    def reconnect(self, index: int) -> None:
        """Reconnect, as a client does after a lost connection or a lighthouse restart."""
        self.hello(index, claim=True, listener=True, is_subscribed=True)
        self.send_heartbeat(index, Phase.QUORUM, False, 0)

    @rule(skipped=st.sets(trainer_indices, max_size=3), rounds=st.sampled_from([0, 0, 7]))
    def all_request(self, skipped: set[int], rounds: int) -> None:
        """Request a quorum from the trainers that are not skipped, then send ``rounds`` heartbeats."""
        for index, trainer in enumerate(self.trainers):
            if index in skipped:
                continue
            if trainer.over:
                self.hello(index, claim=False, listener=False, is_subscribed=False)
                self.reconnect(index)
            self.request_quorum(index, rounds=1, ttl_s=60.0, shrink_only=False, failed=False)
        self.scenario.turn()
        self.send_heartbeats(rounds, set())

    @rule(index=trainer_indices, claim=st.booleans(), listener=st.booleans(), is_subscribed=st.booleans())
    def hello(self, index: int, claim: bool, listener: bool, is_subscribed: bool) -> None:
        trainer = self.trainer(index)
        if is_subscribed:
            self.scenario.step(TopicSubscribed(trainer.topic))
        peer = trainer.listener_peer if listener else trainer.trainer_peer
        self.send(peer, trainer.hello(claim=claim, topic=listener))

    @rule(
        index=trainer_indices,
        incarnation=st.none() | incarnations,
        quorum=quorums,
        epoch=st.sampled_from([0, 0, EPOCH, EPOCH + 2]),
    )
    def false_claim(
        self, index: int, incarnation: Incarnation | None, quorum: QuorumClaim, epoch: int
    ) -> None:
        """Claim membership in ``quorum``, with the trainer's own incarnation or a false one."""
        trainer = self.trainer(index)
        claim = Claim(incarnation or trainer.incarnation, quorum)
        self.send(trainer.trainer_peer, trainer.hello()._replace(claim=claim, epoch=epoch))

    @rule(
        index=trainer_indices,
        phase=st.sampled_from([Phase.COMPUTE, Phase.COMPUTE, *Phase]),
        stopped=sometimes,
        progress=st.integers(0, 2),
    )
    def send_heartbeat(self, index: int, phase: Phase, stopped: bool, progress: int) -> None:
        """Update one trainer's state and send its heartbeat."""
        trainer = self.trainer(index)
        trainer.phase, trainer.stopped, trainer.progress = phase, stopped, trainer.progress + progress
        self.send(trainer.listener_peer, trainer.heartbeat())

    @rule(
        index=trainer_indices,
        rounds=st.sampled_from([1, 1, 1, 1, 0, -1]),
        ttl_s=st.sampled_from([0.0, 0.3, 60.0, 60.0]),
        shrink_only=seldom,
        failed=sometimes,
    )
    def request_quorum(self, index: int, rounds: int, ttl_s: float, shrink_only: bool, failed: bool) -> None:
        trainer = self.trainer(index)
        trainer.round = max(0, trainer.round + rounds)
        asks = participant(
            trainer, shrink_only=shrink_only, commit_failures=int(failed), can_stand=not shrink_only
        )
        self.send(trainer.trainer_peer, QuorumRequest(trainer.token, ttl_s, asks))

    @rule(index=trainer_indices)
    def leave(self, index: int) -> None:
        trainer = self.trainer(index)
        self.send(trainer.trainer_peer, Leave(trainer.token, trainer.incarnation, trainer.step))

    @rule(index=trainer_indices, by_token=st.booleans(), kind=st.sampled_from(CauseKind))
    def report_exit(self, index: int, by_token: bool, kind: CauseKind) -> None:
        trainer = self.trainer(index)
        token = trainer.token if by_token else b""
        self.send(b"guard", Obituary(trainer.job_id, token, trainer.process, Cause(kind)))

    @rule(index=trainer_indices, operator=st.sampled_from(["", "ann", "ann"]))
    def kill(self, index: int, operator: str) -> None:
        trainer = self.trainer(index)
        incarnation = trainer.incarnation or Incarnation(EPOCH, 1)
        self.scenario.step(
            MessageReceived(b"keyboard", Kill(trainer.job_id, trainer.replica_id, incarnation), operator)
        )

    @rule(index=trainer_indices, is_subscribed=st.booleans())
    def connection(self, index: int, is_subscribed: bool) -> None:
        """Open or close the connection on which a trainer receives notifications."""
        topic = self.trainer(index).topic
        self.scenario.step(TopicSubscribed(topic) if is_subscribed else TopicUnsubscribed(topic))

    @rule(index=trainer_indices, seconds=st.sampled_from([0.2, 0.5, 2.0]))
    def freeze(self, index: int, seconds: float) -> None:
        """Report the trainer as stopped, drop its connection, and let time pass without heartbeats."""
        self.send_heartbeat(index, Phase.COMPUTE, True, 1)
        self.connection(index, is_subscribed=False)
        self.silence(seconds)

    @rule(index=trainer_indices, epoch=st.integers(EPOCH, EPOCH + 1), seq=st.integers(0, 5))
    def resync_and_snapshot(self, index: int, epoch: int, seq: int) -> None:
        trainer = self.trainer(index)
        self.send(trainer.listener_peer, Resync(trainer.token, epoch, seq, float(seq)))
        self.send(b"viewer", SnapshotRequest(""))

    @rule(seconds=st.sampled_from([0.0, 0.0, 0.0, 0.05, 0.3, 0.3, 0.5, 1.0, 2.0, 5.0, 60.0]))
    def silence(self, seconds: float) -> None:
        """Let time pass without heartbeats."""
        self.scenario.now += seconds
        self.scenario.turn()

    @rule(rounds=st.sampled_from([1, 4, 12]), skipped=st.sets(trainer_indices, max_size=2))
    def send_heartbeats(self, rounds: int, skipped: set[int]) -> None:
        """Send ``rounds`` heartbeats from each trainer that is not skipped."""
        for _ in range(rounds):
            self.scenario.now += 0.1
            for index, trainer in enumerate(self.trainers):
                if index not in skipped:
                    self.send(trainer.listener_peer, trainer.heartbeat())
            for trainer in self.scenario.take_hello_wanted():
                self.send(trainer.listener_peer, trainer.hello(claim=True, topic=True))
                self.scenario.step(TopicSubscribed(trainer.topic))
            self.scenario.turn()

    @rule(seconds=st.sampled_from([0.2, 1.0, 70.0]))
    def stall(self, seconds: float) -> None:
        """Stall the lighthouse's event loop, and check that no member fails as a result."""
        live = self.live()
        self.scenario.now += seconds
        self.scenario.beacon_since = self.scenario.now
        self.scenario.step(LoopStalled(seconds))
        self.scenario.turn()
        assert set(live) <= set(self.live()), "a stall of the loop failed a member"

    @rule()
    def flood(self) -> None:
        """End a batch of messages while more are queued, and check that no member times out."""
        live = self.live()
        self.scenario.step(BatchEnded())
        assert live == self.live(), "a deadline was checked before the inbox was drained"

    @rule(should_restart=seldom)
    def restart(self, should_restart: bool) -> None:
        if should_restart:
            self.scenario.restart()

    def live(self) -> list[Member]:
        return [m for job in self.jobs() for m in job.live()]

    def jobs(self) -> list[Job]:
        return list(self.scenario.core.members.jobs.values())

    @invariant()
    def tables_are_bounded(self) -> None:
        members, joins = self.scenario.core.members, self.scenario.core._joins
        assert len(members.jobs) <= admission.JOBS_MAX
        assert all(len(job.members) <= admission.MEMBERS_MAX for job in self.jobs())
        slots = [*members.by_token.values(), *members.by_topic.values()]
        assert all(members.jobs[s.member.job_id].members[s.member.replica_id] is s.member for s in slots)
        assert all(slot.member.slots[slot.group_rank] is slot for slot in slots)
        assert max(len(joins._subscribed_topics), len(joins._deferred_welcomes)) <= join_requests.TOPICS_MAX
        assert len(members.dead_tokens) <= member_list.DEAD_TOKENS_MAX

    @invariant()
    def live_members_are_found_and_have_deadlines(self) -> None:
        # Taking a snapshot applies the core's deferred updates.
        self.scenario.core.snapshot("", self.scenario.now)
        timers = self.scenario.core.timers
        for member in self.live():
            if not member.slots or timers.is_running(Timer.RECONNECT, member):
                self.check_deadline(timers.others, (Timer.RECONNECT, member))
                assert member.state is MemberState.SUSPECT and not member.complete
            elif member.state is MemberState.SUSPECT:
                assert any(slot.suspect for slot in member.slots.values())
            for slot in member.slots.values():
                assert self.scenario.core.members.by_token[slot.token] is slot
                self.check_deadline(timers.leases, slot)
                if slot.suspect:
                    self.check_deadline(timers.others, (Timer.GRACE, slot))
                    assert member.state is MemberState.SUSPECT
                assert slot.stopped == timers.is_running(Timer.STOPPED, slot)
            if member.request:
                self.check_deadline(timers.others, (Timer.REQUEST, member))
            assert (member.request is not None) == timers.is_running(Timer.REQUEST, member)

    def check_deadline(self, timeouts: Timeouts[Any], key: Any) -> None:
        """Assert that the timer is running and that the core's next deadline is not later."""
        assert self.scenario.core.next_deadline() <= timeouts._deadlines[key]

    @invariant()
    def ended_members_stay_ended_and_are_published(self) -> None:
        members, timers = self.scenario.core.members, self.scenario.core.timers
        for job in self.jobs():
            for member in job.members.values():
                key = (job.job_id, member.replica_id, member.incarnation)
                if member.live:
                    assert key not in self.scenario.noticed
                    continue
                assert member.request is None
                assert not [slot for slot in member.slots.values() if slot in timers.leases]
                subjects = [member, *member.slots.values()]
                assert not [timer for timer in Timer for one in subjects if timers.is_running(timer, one)]
                assert key in self.scenario.noticed or job.job_id in members.changed_jobs
                assert (member.state is MemberState.LEFT) == (member.cause.kind is CauseKind.LEFT)


Chaos.TestCase.settings = settings(
    max_examples=40,
    stateful_step_count=40,
    suppress_health_check=[HealthCheck.too_slow],
)
TestChaos = Chaos.TestCase
