"""Hypothesis stateful test of ``Session``, the state machine of a trainer's listener.

A listener is the process or thread that sends a trainer's heartbeats and receives failure notifications.

Events occur in any order, and include lighthouse restarts, unsolicited replies, and duplicate, late or lost
notifications. The session must always send well-formed messages, stop heartbeats after an eviction or the
trainer's exit, request missed notifications, and finish reporting an exit within its timeout.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Any

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from procguard.client.membership.session import (
    EXIT_REPORT_TIMEOUT_S,
    Effect,
    Session,
    SessionState,
    Subscribe,
    ToLighthouse,
    ToTrainer,
    TrainerStatus,
)
from procguard.wire import codec
from procguard.wire.listener_messages import (
    LINK,
    FromListener,
    IncarnationEnded,
    InQuorum,
    PeerNotices,
    StopListener,
    UncaughtError,
)
from procguard.wire.messages import (
    Ack,
    Beacon,
    Cause,
    CauseKind,
    Excluded,
    Heartbeat,
    Hello,
    HelloWanted,
    Incarnation,
    Leave,
    Notice,
    NoticeBatch,
    Obituary,
    Phase,
    QuorumClaim,
    QuorumId,
    Regroup,
    Rejected,
    Rejection,
    Rejoin,
    Resync,
    notice_topic,
)
from procguard.wire.protocol import KIND_OF, KINDS, FromMember, Message
from tests.client.fakes import EPOCH, JOB, KILLED, LEFT, STOPPED, TOKEN, incarnation_id, joined, welcome
from tests.wire.test_codec import strategy_for

OWN = "a"
TOPIC = b"\0own topic"
INCARNATIONS_MAX = 3
EFFECTS_MAX = 8
"""The maximum number of actions, such as sending a message, that one event may cause."""

epochs = st.integers(EPOCH - 1, EPOCH + 2)
numbers = st.integers(1, INCARNATIONS_MAX)
seqs = st.integers(0, 5)
causes = st.sampled_from([KILLED, LEFT, STOPPED, Cause(CauseKind.PROCESS_EXIT, exit_code=0)])
notices = st.lists(
    st.builds(
        Notice,
        st.sampled_from([OWN, "b", "c"]),
        st.builds(incarnation_id, numbers),
        causes,
        st.integers(0, 9),
    ),
    max_size=3,
).map(tuple)
regroups = st.none() | st.builds(Regroup, st.builds(QuorumId, epochs, numbers), numbers, seqs, st.booleans())
batches = st.builds(NoticeBatch, epochs, seqs, notices, regroups, st.sampled_from([0.0, 5.0]))
answers = st.one_of(
    st.builds(welcome, numbers, epochs, seqs),
    st.builds(HelloWanted, epochs),
    st.builds(Rejoin, st.just(TOKEN), st.builds(incarnation_id, numbers), causes),
    st.builds(
        Rejected, st.sampled_from(Rejection), st.sampled_from(["no", "never"]), st.just(""), st.just(0)
    ),
    st.builds(Excluded, st.just(TOKEN), st.builds(QuorumId, epochs, numbers)),
    st.builds(Ack, st.sampled_from([KIND_OF[Leave], KIND_OF[Obituary], 99]), st.just(TOKEN)),
    batches,
)
published = st.one_of(batches, batches, st.builds(Beacon, epochs, seqs))
anything = st.one_of([strategy_for(kind) for kind in KINDS.values()])
trainers = st.builds(
    TrainerStatus,
    st.sampled_from(Phase),
    st.integers(0, 9),
    st.integers(0, 9),
    st.booleans(),
    compute_us=st.integers(0, 10**9),
    nonfinite_steps=st.integers(0, 9),
    saved=st.sampled_from([None, (0.5, None, None, False), (None, 60.0, 7, True)]),
)


class RandomSession(RuleBasedStateMachine):
    @initialize(threaded=st.booleans(), forward_notices=st.sampled_from([True, True, False]))
    def begin(self, threaded: bool, forward_notices: bool) -> None:
        self.session = Session(threaded=threaded, topic=TOPIC, forward_notices=forward_notices)
        self.threaded, self.forward_notices = threaded, forward_notices
        self.now = 100.0
        self.incarnation: Incarnation | None = None
        self.ended: set[Incarnation] = set()
        self.claimed_epoch = 0
        self.died_at: float | None = None
        self.subscriptions = 0

    # --- events -------------------------------------------------------------------------------------

    @rule(number=numbers, epoch=epochs, seq=seqs)
    def join(self, number: int, epoch: int, seq: int) -> None:
        """Notify the session that the trainer has registered with the lighthouse."""
        if self.session.state not in (SessionState.DONE, SessionState.REPORTING_EXIT):
            self.incarnation = incarnation_id(number)
            # The session accepts any registration that the trainer reports
            self.ended.discard(self.incarnation)
        self.step(self.session.receive_from_trainer, joined(number, epoch, seq, OWN))

    @rule(number=numbers, epoch=epochs)
    def is_in_a_quorum(self, number: int, epoch: int) -> None:
        claim = QuorumClaim(QuorumId(epoch, number), ((OWN, incarnation_id(number)),))
        self.step(self.session.receive_from_trainer, InQuorum(epoch, claim))

    @rule(text=st.sampled_from(["", "ValueError: no"]))
    def reports_an_error(self, text: str) -> None:
        self.step(self.session.receive_from_trainer, UncaughtError(text))

    @rule(should_run=st.sampled_from([False] * 9 + [True]))
    def trainer_stops_listener(self, should_run: bool) -> None:
        if should_run:
            self.step(self.session.receive_from_trainer, StopListener())
            assert self.session.state is SessionState.DONE

    @rule(cause=causes, step=st.integers(0, 9), should_run=st.sampled_from([False] * 3 + [True]))
    def trainer_exits(self, cause: Cause, step: int, should_run: bool) -> None:
        if should_run:
            self.died_at = self.now if self.died_at is None else self.died_at
            self.step(self.session.trainer_died, cause, step)
            assert self.session.state in (SessionState.DONE, SessionState.REPORTING_EXIT)

    @rule(message=answers)
    def receive_reply(self, message: Message) -> None:
        self.step(self.session.receive, message)

    @rule(message=published)
    def receive_broadcast(self, message: Beacon | NoticeBatch) -> None:
        has_joined = self.session.state not in (SessionState.NEW, SessionState.DONE)
        before = self.session._notices.epoch, self.session._notices.seq
        effects = self.step(self.session.receive_published, message)
        if has_joined and message.epoch > before[0]:
            before = message.epoch, 0
        missed = message.seq > before[1] + isinstance(message, NoticeBatch)
        if has_joined and message.epoch == before[0] and missed:
            assert any(isinstance(e, ToLighthouse) and isinstance(e.message, Resync) for e in effects), (
                "a gap must trigger a resync"
            )

    @rule(message=anything, published=st.booleans())
    def receive_any_message(self, message: Message, published: bool) -> None:
        """Deliver any message that the codec accepts, even one that a lighthouse never sends."""
        self.step(self.session.receive_published if published else self.session.receive, message)

    @rule(trainer=trainers)
    def run_timers_early(self, trainer: TrainerStatus) -> None:
        self.step(self.session.time_passed, trainer)

    @rule(seconds=st.sampled_from([0.05, 0.1, 0.3, 1.0, 3.0, EXIT_REPORT_TIMEOUT_S]), trainer=trainers)
    def time_passes(self, seconds: float, trainer: TrainerStatus) -> None:
        """Advance the clock and run the session at each deadline, as the listener loop does."""
        end = self.now + seconds
        while (due := self.session.next_deadline()) <= end:
            self.now = max(self.now, due)
            self.step(self.session.time_passed, trainer)
            assert self.session.next_deadline() > self.now, "time_passed must advance the deadline"
        self.now = end

    @rule(seconds=st.sampled_from([0.5, 5.0, 60.0]))
    def stall(self, seconds: float) -> None:
        """Stall the session, then run everything that is due."""
        self.now += seconds
        self.time_passes(0.0, TrainerStatus())

    # --- invariants ---------------------------------------------------------------------------------

    def step(self, react: Callable[..., tuple[Effect, ...]], *event: Any) -> tuple[Any, ...]:
        was = self.session.state
        effects = react(*event, self.now)
        assert was is not SessionState.DONE or not effects, "a finished session has no effects"
        assert len(effects) <= EFFECTS_MAX
        for effect in effects:
            if isinstance(effect, ToLighthouse):
                self.check_message_to_lighthouse(effect.message, was)
            elif isinstance(effect, ToTrainer):
                self.check_message_to_trainer(effect.message)
            elif isinstance(effect, Subscribe):
                self.subscriptions += 1
                assert effect.topics == (notice_topic(JOB), TOPIC)
        return effects

    def check_message_to_lighthouse(self, message: Message, was: SessionState) -> None:
        assert codec.decode(codec.encode(message)) == message
        assert isinstance(message, FromMember)
        assert self.incarnation is not None, "nothing is sent before the trainer joins"
        if isinstance(message, Heartbeat):
            assert message.incarnation == self.incarnation not in self.ended, (
                "no heartbeat for an ended incarnation"
            )
            assert message.threaded is self.threaded
            assert was is not SessionState.REPORTING_EXIT, "no heartbeat after the trainer's exit"
        elif isinstance(message, Hello):
            assert message.claim is not None, "a listener never joins without a claim"
            assert message.claim.incarnation == self.incarnation
            assert message.topic == TOPIC
            assert message.epoch >= self.claimed_epoch, "the epoch never decreases"
            self.claimed_epoch = message.epoch
        elif isinstance(message, Leave | Obituary):
            assert self.died_at is not None, "no exit report for a running trainer"

    def check_message_to_trainer(self, message: Any) -> None:
        assert LINK.decode(LINK.encode(message)) == message
        assert isinstance(message, FromListener)
        if isinstance(message, PeerNotices):
            assert self.forward_notices
            assert message.notices
            assert all(notice.replica_id != OWN for notice in message.notices)
        elif isinstance(message, IncarnationEnded):
            assert message.incarnation == self.incarnation not in self.ended, "an incarnation ends only once"
            self.ended.add(message.incarnation)

    @invariant()
    def exit_reporting_finishes_within_its_timeout(self) -> None:
        if self.died_at is not None and self.now > self.died_at + EXIT_REPORT_TIMEOUT_S:
            assert self.session.state is SessionState.DONE

    @invariant()
    def session_subscribes_once_and_has_a_deadline_while_running(self) -> None:
        assert self.subscriptions == (self.session._hello is not None)
        assert self.session.next_deadline() < inf or self.session.state in (
            SessionState.NEW,
            SessionState.DONE,
        )


RandomSession.TestCase.settings = settings(
    max_examples=40,
    stateful_step_count=40,
    suppress_health_check=[HealthCheck.too_slow],
)
TestRandomSession = RandomSession.TestCase
