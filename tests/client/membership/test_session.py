"""The listener's session state machine, event by event, in virtual time."""

from __future__ import annotations

import signal
from math import inf

import pytest

from procguard.client.membership.session import (
    BEACON_TIMEOUT_S,
    DEATH_REPORT_S,
    NOTICES_TIMEOUT_S,
    SILENCE_FIRST_S,
    SILENCE_LAST_S,
    Effect,
    Reconnect,
    Session,
    SessionState,
    Subscribe,
    ToLighthouse,
    ToTrainer,
    TrainerStatus,
)
from procguard.wire.listener_messages import (
    ExcludedFromQuorum,
    IncarnationOver,
    InQuorum,
    Joining,
    LighthouseAway,
    LighthouseHeard,
    LogLine,
    PeerNotices,
    Ready,
    RegroupPublished,
    Stop,
    UncaughtError,
)
from procguard.wire.messages import (
    Ack,
    Beacon,
    Cause,
    CauseKind,
    Claim,
    Excluded,
    Heartbeat,
    Hello,
    HelloWanted,
    Leave,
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
    Settings,
    notice_topic,
)
from procguard.wire.protocol import KIND_OF, Message
from tests.client.fakes import (
    EPOCH,
    JOB,
    KILLED,
    LEFT,
    STOPPED,
    TOKEN,
    TOLD_TO_END,
    hello,
    joined,
    life,
    notice,
    welcome,
)

TOPIC = b"\0own topic"


class Conversation:
    """A session and a record of its messages to the lighthouse and the trainer."""

    def __init__(self, *, threaded: bool = False, pass_notices: bool = True) -> None:
        self.session = Session(threaded=threaded, topic=TOPIC, pass_notices=pass_notices)
        self.now = 100.0
        self.trainer = TrainerStatus(Phase.COMPUTE, 7, 3)
        self.effects: list[Effect] = []

    def _noted(self, effects: tuple[Effect, ...]) -> list[Effect]:
        self.effects += effects
        return list(effects)

    def told(self, message: object) -> list[Effect]:
        return self._noted(self.session.receive_from_trainer(message, self.now))  # type: ignore[arg-type]

    def got(self, message: Message) -> list[Effect]:
        return self._noted(self.session.receive(message, self.now))

    def heard(self, message: Message) -> list[Effect]:
        return self._noted(self.session.receive_published(message, self.now))

    def died(self, cause: Cause = KILLED, step: int = 3) -> list[Effect]:
        return self._noted(self.session.trainer_died(cause, step, self.now))

    def look(self, trainer: TrainerStatus) -> list[Effect]:
        return self._noted(self.session.time_passed(trainer, self.now))

    def advance(self, seconds: float) -> list[Effect]:
        """Advance the clock and run the session at each deadline, as the listener loop does."""
        end, effects = self.now + seconds, list[Effect]()
        for _ in range(10_000):
            due = self.session.next_deadline()
            if due > end:
                self.now = end
                return effects
            self.now = max(self.now, due)
            effects += self.look(self.trainer)
        raise AssertionError("a deadline that has passed is not dealt with")

    def beating(self, number: int = 1, **fields: int) -> Conversation:
        """Join and receive the Welcome, so that the session sends heartbeats."""
        self.told(joined(number, **fields))
        self.got(welcome(number, **fields))
        self.advance(0)
        assert self.session.state is SessionState.BEATING
        return self


def sent(effects: list[Effect], kind: type) -> list[Message]:
    return [e.message for e in effects if isinstance(e, ToLighthouse) and type(e.message) is kind]


def told(effects: list[Effect], kind: type) -> list[object]:
    return [e.message for e in effects if isinstance(e, ToTrainer) and type(e.message) is kind]


def batch(seq: int, *notices: object, epoch: int = EPOCH) -> NoticeBatch:
    return NoticeBatch(epoch, seq, notices)  # type: ignore[arg-type]


# --- joining ------------------------------------------------------------------------------------------


def test_the_session_is_idle_before_the_trainer_joins() -> None:
    talk = Conversation()
    assert talk.session.next_deadline() == inf
    assert talk.look(TrainerStatus()) == []
    assert talk.heard(Beacon(EPOCH, 3)) == []
    assert talk.heard(batch(4, notice("b"))) == []


def test_joining_subscribes_and_sends_a_hello_with_a_claim_and_a_heartbeat() -> None:
    talk = Conversation()
    listen, introduction = talk.told(joined(1, seq=4))
    assert listen == Subscribe(29511, (notice_topic(JOB), TOPIC))
    assert isinstance(introduction, ToLighthouse)
    assert isinstance(introduction.message, Hello)
    assert introduction.message.claim == Claim(life(1), None)
    assert introduction.message.topic == TOPIC
    (beat,) = sent(talk.advance(0), Heartbeat)
    assert beat == Heartbeat(TOKEN, life(1), False, False, Phase.COMPUTE, 7, 3), "of the trainer as it is"


def test_the_first_welcome_makes_the_session_ready() -> None:
    talk = Conversation()
    talk.told(joined())
    assert told(talk.got(welcome()), Ready) == [Ready()]
    assert told(talk.got(welcome()), Ready) == [], "a second answer to a repeated Hello"


def test_a_welcome_for_another_incarnation_or_a_lower_epoch_is_ignored() -> None:
    talk = Conversation()
    talk.told(joined(2))
    assert talk.got(welcome(1)) == []
    assert talk.got(welcome(2, epoch=EPOCH - 1)) == []
    assert talk.session.state is SessionState.GREETING


def test_hello_is_retried_with_backoff_until_it_is_answered() -> None:
    talk = Conversation()
    talk.told(joined())
    assert len(sent(talk.advance(1.0), Hello)) == 4, "after 0.1, 0.3, 0.55 and 0.8 s"
    talk.got(welcome())
    assert sent(talk.advance(1.0), Hello) == []


def test_heartbeats_follow_the_interval_without_a_burst_after_a_stall() -> None:
    talk = Conversation().beating()
    talk.got(Beacon(EPOCH, 0))
    assert len(sent(talk.advance(1.0), Heartbeat)) == 10
    talk.now += 1.0  # the process was stalled
    assert len(sent(talk.advance(0.1), Heartbeat)) <= 3


def test_a_beacon_synchronizes_the_heartbeats_of_all_sessions() -> None:
    """Heartbeats that arrive together wake the lighthouse only once."""
    for late_s in (0.0, 0.03, 0.07, 0.099):
        talk = Conversation()
        talk.now += late_s
        talk.beating().advance(1.0 - late_s)
        talk.heard(Beacon(EPOCH, 0))
        first, *others = [n for n in range(50) if sent(talk.advance(0.01), Heartbeat)]
        if first == 0:  # its last heartbeat was a while ago
            first, *others = others
        assert [first, *others] == [9, 19, 29, 39, 49]


def test_frequent_beacons_do_not_delay_heartbeats_for_long() -> None:
    interval_s = 2.0
    talk = Conversation()
    talk.told(joined(1)._replace(settings=Settings(interval_s, 6.0, 6.0, 0.3, 60.0)))
    talk.got(welcome(1))
    talk.advance(0)
    last, gaps = talk.now, []
    for _ in range(40):
        if sent(talk.advance(0.5) + talk.heard(Beacon(EPOCH, 0)) + talk.advance(0), Heartbeat):
            gaps.append(talk.now - last)
            last = talk.now
    assert min(gaps) >= 1.0 and max(gaps) <= 1.5 * interval_s


def test_heartbeats_alternate_between_channels_and_other_messages_are_never_one_way() -> None:
    talk = Conversation().beating()
    said = [effect for effect in talk.advance(1.0) if isinstance(effect, ToLighthouse)]
    ways = [effect.one_way for effect in said if isinstance(effect.message, Heartbeat)]
    assert ways in ([True, False] * 5, [False, True] * 5)
    said += [effect for effect in talk.died() if isinstance(effect, ToLighthouse)]
    assert not any(effect.one_way for effect in said if not isinstance(effect.message, Heartbeat))


def test_heartbeats_from_a_thread_are_marked_as_threaded() -> None:
    talk = Conversation(threaded=True).beating()
    (beat,) = sent(talk.advance(0.1), Heartbeat)
    assert isinstance(beat, Heartbeat)
    assert beat.threaded


def test_heartbeats_report_a_stopped_trainer() -> None:
    talk = Conversation().beating()
    talk.trainer = TrainerStatus(Phase.COLLECTIVE, 8, 4, stopped=True)
    (beat,) = sent(talk.advance(0.1), Heartbeat)
    assert beat == Heartbeat(TOKEN, life(1), False, True, Phase.COLLECTIVE, 8, 4)


# --- failure notifications ----------------------------------------------------------------------------


def test_notifications_are_forwarded_with_their_lighthouses_epoch() -> None:
    talk = Conversation().beating()
    effects = talk.heard(batch(1, notice("b"), notice("c")))
    assert effects == [ToTrainer(PeerNotices(EPOCH, (notice("b"), notice("c"))))]


def test_without_proactive_recovery_only_the_replicas_own_eviction_is_forwarded() -> None:
    talk = Conversation(pass_notices=False).beating()
    assert told(talk.heard(batch(1, notice("b"))), PeerNotices) == []
    assert told(talk.heard(batch(2, notice("a", cause=STOPPED))), IncarnationOver) == [
        IncarnationOver(EPOCH, life(1), STOPPED)
    ]


def test_a_sequence_gap_in_a_batch_triggers_a_resync() -> None:
    talk = Conversation().beating(seq=3)
    effects = talk.heard(batch(6, notice("c")))
    assert told(effects, PeerNotices) == [PeerNotices(EPOCH, (notice("c"),))], (
        "not held back for what is missing"
    )
    assert sent(effects, Resync) == [Resync(TOKEN, EPOCH, 3)]
    effects = talk.got(batch(6, notice("b"), notice("c")))
    assert told(effects, PeerNotices) == [PeerNotices(EPOCH, (notice("b"), notice("c")))]
    assert sent(talk.heard(Beacon(EPOCH, 6)), Resync) == []


def test_a_sequence_gap_in_a_beacon_triggers_resyncs_until_it_is_closed() -> None:
    talk = Conversation().beating()
    assert sent(talk.heard(Beacon(EPOCH, 1)), Resync) == [Resync(TOKEN, EPOCH, 0)]
    assert sent(talk.heard(Beacon(EPOCH, 1)), Resync) == [Resync(TOKEN, EPOCH, 0)], "that one was lost"
    talk.got(batch(1, notice("b")))
    assert sent(talk.heard(Beacon(EPOCH, 1)), Resync) == []


def test_a_sequence_gap_in_the_welcome_triggers_a_resync() -> None:
    talk = Conversation()
    talk.told(joined(seq=2))
    assert sent(talk.got(welcome(seq=5)), Resync) == [Resync(TOKEN, EPOCH, 2)]


def test_a_new_epoch_restarts_the_notification_sequence() -> None:
    talk = Conversation().beating(seq=9)
    assert sent(talk.heard(Beacon(EPOCH + 1, 0)), Resync) == []
    effects = talk.heard(batch(1, notice("b"), epoch=EPOCH + 1))
    assert told(effects, PeerNotices) == [PeerNotices(EPOCH + 1, (notice("b"),))]
    assert sent(effects, Resync) == []


def test_the_first_message_of_a_new_epoch_may_be_a_batch() -> None:
    talk = Conversation().beating(seq=9)
    effects = talk.heard(batch(2, notice("b"), epoch=EPOCH + 1))
    assert told(effects, PeerNotices) == [PeerNotices(EPOCH + 1, (notice("b"),))]
    assert sent(effects, Resync) == [Resync(TOKEN, EPOCH + 1, 0)]


@pytest.mark.parametrize("word", [batch(4, notice("b"), epoch=EPOCH - 1), Beacon(EPOCH - 1, 9)])
def test_a_lighthouse_with_a_lower_epoch_is_ignored_until_hello_raises_it(
    word: Message,
) -> None:
    """The lighthouse may already know the replica from its trainer, and would never request a Hello."""
    talk = Conversation().beating(seq=3)
    (introduction,) = talk.heard(word)
    assert isinstance(introduction, ToLighthouse)
    assert isinstance(introduction.message, Hello)
    assert introduction.message.epoch == EPOCH
    assert talk.heard(word) == [], "it is being said already"
    talk.got(welcome(epoch=EPOCH + 1))
    assert told(talk.heard(batch(1, notice("b"), epoch=EPOCH + 1)), PeerNotices) == [
        PeerNotices(EPOCH + 1, (notice("b"),))
    ]


def test_a_resync_response_from_an_older_epoch_is_dropped() -> None:
    talk = Conversation().beating(seq=3)
    assert talk.got(batch(4, notice("b"), epoch=EPOCH - 1)) == []


def test_a_rejoin_does_not_skip_missed_notices() -> None:
    talk = Conversation().beating(seq=3)
    talk.told(joined(2, seq=5))
    assert sent(talk.got(welcome(2, seq=5)), Resync) == [Resync(TOKEN, EPOCH, 3)]


def test_notifications_about_the_replicas_earlier_incarnations_are_not_forwarded() -> None:
    talk = Conversation().beating(3)
    assert talk.heard(batch(1, notice("a", 2), notice("a", 1, LEFT))) == []


# --- eviction -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["rejoin", "notice"])
def test_an_eviction_is_reported_once_and_stops_heartbeats(how: str) -> None:
    talk = Conversation().beating()
    over = Rejoin(TOKEN, life(1), STOPPED)
    effects = talk.got(over) if how == "rejoin" else talk.heard(batch(1, notice("a", cause=STOPPED)))
    assert told(effects, IncarnationOver) == [IncarnationOver(EPOCH, life(1), STOPPED)]
    assert talk.got(over) == []
    assert sent(talk.advance(1.0), Heartbeat) == []
    assert sent(talk.effects[-3:], Hello) == []
    assert talk.session.state is SessionState.SILENT


def test_peer_notifications_are_still_forwarded_after_an_eviction() -> None:
    talk = Conversation().beating()
    talk.got(Rejoin(TOKEN, life(1), STOPPED))
    assert told(talk.heard(batch(1, notice("b"))), PeerNotices) == [PeerNotices(EPOCH, (notice("b"),))]


def test_a_rejoin_for_an_earlier_incarnation_is_ignored() -> None:
    talk = Conversation().beating(2)
    assert talk.got(Rejoin(TOKEN, life(1), STOPPED)) == []
    assert talk.session.state is SessionState.BEATING


def test_a_new_incarnation_resumes_heartbeats_without_the_old_quorum_claim() -> None:
    talk = Conversation().beating()
    talk.told(InQuorum(EPOCH, QuorumClaim(QuorumId(EPOCH, 1), (("a", life(1)),))))
    talk.got(Rejoin(TOKEN, life(1), STOPPED))
    (introduction,) = sent(talk.told(joined(5)), Hello)
    assert isinstance(introduction, Hello)
    assert introduction.claim == Claim(life(5), None)
    (beat,) = sent(talk.advance(0), Heartbeat)
    assert isinstance(beat, Heartbeat)
    assert beat.incarnation == life(5)
    assert not any(isinstance(effect, Subscribe) for effect in talk.effects[-4:]), "it subscribes already"


def test_a_trainer_is_not_notified_of_its_own_leave() -> None:
    talk = Conversation().beating()
    assert told(talk.got(Rejoin(TOKEN, life(1), LEFT)), IncarnationOver) == []
    assert talk.session.state is SessionState.SILENT


def test_a_rank_is_notified_when_another_rank_leaves() -> None:
    talk = Conversation().beating()
    talk.session._hello = talk.session._hello._replace(group_world_size=2)
    assert told(talk.got(Rejoin(TOKEN, life(1), LEFT)), IncarnationOver) == [
        IncarnationOver(EPOCH, life(1), LEFT)
    ]


def test_a_rank_is_notified_when_another_rank_is_terminated() -> None:
    talk = Conversation().beating()
    assert told(talk.heard(batch(1, notice("a", 1, TOLD_TO_END))), IncarnationOver) == [
        IncarnationOver(EPOCH, life(1), TOLD_TO_END)
    ]


def test_exclusion_from_a_quorum_is_forwarded() -> None:
    talk = Conversation().beating()
    assert talk.got(Excluded(TOKEN, QuorumId(EPOCH, 4))) == [
        ToTrainer(ExcludedFromQuorum(QuorumId(EPOCH, 4)))
    ]


@pytest.mark.parametrize(
    "message", [Excluded(TOKEN, QuorumId(EPOCH, 4)), Rejoin(TOKEN, life(1), Cause(CauseKind.STALLED))]
)
def test_a_replica_counts_as_left_behind_until_its_next_quorum(message):
    talk = Conversation().beating()
    talk.got(message)
    assert talk.session.is_left_behind
    talk.told(InQuorum(EPOCH, QuorumClaim(QuorumId(EPOCH, 5), ())))
    assert not talk.session.is_left_behind


# --- a lighthouse that was restarted, or is silent ----------------------------------------------------


def test_a_restarted_lighthouse_gets_a_hello_with_the_quorum_claim() -> None:
    talk = Conversation().beating()
    claimed = QuorumClaim(QuorumId(EPOCH, 1), (("a", life(1)), ("b", life(2))))
    talk.told(InQuorum(EPOCH + 5, claimed))
    (introduction,) = sent(talk.got(HelloWanted(EPOCH + 1)), Hello)
    assert isinstance(introduction, Hello)
    assert introduction.claim == Claim(life(1), claimed)
    assert introduction.epoch == EPOCH + 5, "the highest seen: a lighthouse below it raises its own"
    assert sent(talk.got(HelloWanted(EPOCH + 1)), Hello) == [], "it is being said already"


def test_an_evicted_session_ignores_hello_requests() -> None:
    talk = Conversation().beating()
    talk.got(Rejoin(TOKEN, life(1), STOPPED))
    assert talk.got(HelloWanted(EPOCH + 1)) == [], "only the trainer may join again"


def test_a_rejection_is_logged_once() -> None:
    talk = Conversation()
    talk.told(joined())
    refused = Rejected(Rejection.BURIED, "this process was reported dead", "", 0)
    (said,) = told(talk.got(refused), LogLine)
    assert isinstance(said, LogLine)
    assert "reported dead" in said.text
    assert talk.got(refused) == []


@pytest.mark.parametrize("pass_notices", [True, False])
def test_beacons_prevent_a_reconnect(pass_notices: bool) -> None:
    """The lighthouse does not answer heartbeats, so only its beacons show that it is alive."""
    talk = Conversation(pass_notices=pass_notices)
    (listen, _) = talk.told(joined())
    assert listen == Subscribe(29511, (notice_topic(JOB), TOPIC))
    talk.got(welcome())
    for _ in range(60):
        talk.heard(Beacon(EPOCH, 0))
        assert not any(isinstance(effect, Reconnect) for effect in talk.advance(0.5))


def test_reconnects_back_off_while_the_lighthouse_is_silent() -> None:
    talk = Conversation().beating()
    assert not any(isinstance(effect, Reconnect) for effect in talk.advance(SILENCE_FIRST_S - 0.01))
    effects = talk.advance(0.02)
    assert effects.index(Reconnect()) < effects.index(ToLighthouse(sent(effects, Hello)[0])), (
        "on the new connection"
    )
    assert told(effects, LighthouseAway) == [LighthouseAway(is_away=True)]
    gaps, last = [], talk.now
    for _ in range(4):
        while not any(isinstance(effect, Reconnect) for effect in talk.advance(0.5)):
            pass
        gaps.append(round(talk.now - last))
        last = talk.now
    assert gaps == [4, 8, SILENCE_LAST_S, SILENCE_LAST_S]
    effects = talk.heard(Beacon(EPOCH, 0))
    assert told(effects, LogLine) == [LogLine(20, "The lighthouse is reachable again")]
    assert told(effects, LighthouseAway) == [LighthouseAway(is_away=False)]


def test_lost_beacons_trigger_resyncs_before_a_reconnect() -> None:
    talk = Conversation().beating(seq=4)
    began = talk.now
    while talk.now < began + NOTICES_TIMEOUT_S - BEACON_TIMEOUT_S:
        effects = talk.advance(BEACON_TIMEOUT_S)
        assert sent(effects, Resync) == [Resync(TOKEN, EPOCH, 4)]
        assert not any(isinstance(effect, Reconnect) for effect in effects)
        talk.got(NoticeBatch(EPOCH, 4, ()))
    effects = talk.advance(BEACON_TIMEOUT_S)
    assert any(isinstance(effect, Reconnect) for effect in effects), "nothing that is published gets through"
    assert "No broadcast" in told(effects, LogLine)[0].text
    talk.heard(Beacon(EPOCH, 4))
    assert sent(talk.advance(BEACON_TIMEOUT_S / 2), Resync) == []


def test_an_evicted_session_reconnects_without_a_hello() -> None:
    talk = Conversation().beating()
    talk.got(Rejoin(TOKEN, life(1), STOPPED))
    effects = talk.advance(SILENCE_FIRST_S)
    assert any(isinstance(effect, Reconnect) for effect in effects)
    assert sent(effects, Hello) == []


# --- trainer exit -------------------------------------------------------------------------------------


def test_the_exit_report_is_repeated_until_it_is_acknowledged() -> None:
    talk = Conversation().beating()
    talk.told(UncaughtError("ValueError: no such shape"))
    (obituary,) = sent(talk.died(), Obituary)
    assert isinstance(obituary, Obituary)
    assert obituary.token == TOKEN
    assert obituary.cause == KILLED._replace(text="ValueError: no such shape")
    effects = talk.advance(1.0)
    assert len(sent(effects, Obituary)) == 4
    assert sent(effects, Heartbeat) == []
    talk.got(Ack(KIND_OF[Leave], TOKEN))
    assert talk.session.state is SessionState.REPORTING_DEATH
    talk.got(Ack(KIND_OF[Obituary], TOKEN))
    assert talk.session.state is SessionState.DONE
    assert talk.session.next_deadline() == inf


def test_the_kernels_exit_description_overrides_the_uncaught_error() -> None:
    talk = Conversation().beating()
    talk.told(UncaughtError("KeyboardInterrupt: "))
    (obituary,) = sent(talk.died(KILLED._replace(text="core")), Obituary)
    assert isinstance(obituary, Obituary)
    assert obituary.cause.text == "core"


def test_exit_code_0_is_reported_as_a_leave() -> None:
    talk = Conversation().beating()
    effects = talk.died(Cause(CauseKind.PROCESS_EXIT, exit_code=0), step=8)
    assert effects == [ToLighthouse(Leave(TOKEN, life(1), 8))]
    talk.got(Ack(KIND_OF[Leave], TOKEN))
    assert talk.session.state is SessionState.DONE


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_an_exit_by_a_termination_signal_counts_as_a_leave(number: int) -> None:
    (obituary,) = sent(Conversation().beating().died(KILLED._replace(signal=number)), Obituary)
    assert isinstance(obituary, Obituary)
    assert obituary.cause == Cause(CauseKind.LEFT, signal=number)


def test_a_termination_signal_after_an_uncaught_error_counts_as_a_failure() -> None:
    """The trainer's threads may have kept the failed process alive until it was signaled."""
    talk = Conversation().beating()
    talk.told(UncaughtError("ValueError: bad"))
    (obituary,) = sent(talk.died(KILLED._replace(signal=signal.SIGTERM)), Obituary)
    assert isinstance(obituary, Obituary)
    assert str(obituary.cause) == "killed by SIGTERM (ValueError: bad)"


def test_a_leave_is_resent_with_a_hello_to_a_restarted_lighthouse() -> None:
    talk = Conversation().beating()
    talk.died(Cause(CauseKind.PROCESS_EXIT, exit_code=0), step=8)
    effects = talk.got(HelloWanted(EPOCH + 1))
    assert [type(message) for message in (e.message for e in effects)] == [Hello, Leave]
    talk.got(Ack(KIND_OF[Leave], TOKEN))
    assert talk.session.state is SessionState.DONE


@pytest.mark.parametrize(
    "cause",
    [
        Cause(CauseKind.PROCESS_EXIT, exit_code=3),
        Cause(CauseKind.PROCESS_EXIT),
        Cause(CauseKind.PROCESS_EXIT, signal=signal.SIGQUIT),
        Cause(CauseKind.PROCESS_REPLACED),
        Cause(CauseKind.PROCESS_REPLACED, exit_code=0),
    ],
)
def test_any_other_exit_is_a_failure(cause: Cause) -> None:
    talk = Conversation().beating()
    (obituary,) = sent(talk.died(cause), Obituary)
    assert isinstance(obituary, Obituary)
    assert obituary.cause == cause


def test_an_unacknowledged_exit_report_times_out() -> None:
    talk = Conversation().beating()
    talk.died()
    talk.advance(DEATH_REPORT_S - 0.01)
    assert talk.session.state is SessionState.REPORTING_DEATH
    assert any(isinstance(effect, Reconnect) for effect in talk.effects), "its connection may be the trouble"
    talk.advance(0.01)
    assert talk.session.state is SessionState.DONE


def test_an_exit_before_joining_is_not_reported() -> None:
    talk = Conversation()
    assert talk.died() == []
    assert talk.session.state is SessionState.DONE


@pytest.mark.parametrize(("cause", "told_as"), [(KILLED, KILLED), (Cause(CauseKind.PROCESS_EXIT, 0), LEFT)])
def test_an_exit_between_hello_and_welcome_is_reported(cause: Cause, told_as: Cause) -> None:
    """The trainer may already be a member, under an incarnation that the listener does not know."""
    talk, dead = Conversation(), hello()
    talk.told(Joining(dead))
    assert talk.session.next_deadline() == inf
    said = talk.died(cause) + talk.advance(0.15)
    said = [ToLighthouse(each.message._replace(step=0)) for each in said]
    assert said == [ToLighthouse(Obituary(JOB, TOKEN, dead.process, told_as))] * 2, "until it is acknowledged"
    talk.got(Ack(KIND_OF[Obituary], TOKEN))
    assert talk.session.state is SessionState.DONE


def test_a_join_message_after_the_trainers_exit_is_ignored() -> None:
    """A message sent just before the exit may be read after it."""
    talk = Conversation().beating()
    talk.died()
    assert talk.told(joined(2)) == []
    assert sent(talk.advance(1.0), Heartbeat) == []
    assert talk.session.state is SessionState.REPORTING_DEATH


def test_a_second_exit_event_is_ignored() -> None:
    talk = Conversation().beating()
    talk.died()
    assert talk.died() == []


def test_the_exit_of_an_evicted_trainer_is_still_reported() -> None:
    """The report keeps the lighthouse from treating a process with this token as alive later."""
    talk = Conversation().beating()
    talk.got(Rejoin(TOKEN, life(1), STOPPED))
    assert len(sent(talk.died(), Obituary)) == 1
    assert told(talk.got(Rejoin(TOKEN, life(1), STOPPED)), IncarnationOver) == []


def test_stop_finishes_the_session_without_a_report() -> None:
    talk = Conversation().beating()
    assert talk.told(Stop()) == []
    assert talk.session.state is SessionState.DONE
    assert talk.died() == []


# --- standing quorums -----------------------------------------------------------------------------------

LEASE_S = 60.0
STANDS = InQuorum(EPOCH, QuorumClaim(QuorumId(EPOCH, 1), (("a", life(1)),), 3, LEASE_S))


def in_standing_quorum(**how: bool) -> Conversation:
    talk = Conversation(**how)
    talk.told(joined())
    talk.got(welcome())
    talk.told(STANDS)
    return talk


def advance_with_beacons(talk: Conversation, seconds: int) -> list[Effect]:
    effects = []
    for _ in range(2 * seconds):
        effects += talk.advance(0.5)
        effects += talk.heard(Beacon(EPOCH, 0))
    return effects


def test_a_standing_quorums_lease_is_renewed_before_it_expires() -> None:
    talk = in_standing_quorum()
    began_at = talk.now
    (asks, *_) = sent(advance_with_beacons(talk, 10), Resync)
    assert isinstance(asks, Resync)
    assert began_at < asks.asked_at < began_at + LEASE_S / 4
    talk.now += 3.0
    answer = talk.got(NoticeBatch(EPOCH, 0, (), None, asks.asked_at))
    assert answer == [ToTrainer(LighthouseHeard(asks.asked_at))], (
        "it counts from the question, not the answer"
    )


def test_a_batch_without_a_request_time_does_not_renew_the_lease() -> None:
    assert in_standing_quorum().got(NoticeBatch(EPOCH, 0, ())) == []


def test_missed_notifications_reach_the_trainer_before_the_lease_renewal() -> None:
    over = Regroup(QuorumId(EPOCH, 1), 3, 7, is_over=False)
    effects = in_standing_quorum().got(NoticeBatch(EPOCH, 1, (notice("b"),), over, 101.0))
    assert [type(e.message) for e in effects if isinstance(e, ToTrainer)] == [
        PeerNotices,
        RegroupPublished,
        LighthouseHeard,
    ]


@pytest.mark.parametrize("how", [{"pass_notices": False}, {}])
def test_no_lease_is_renewed_without_a_standing_quorum(how: dict[str, bool]) -> None:
    talk = in_standing_quorum(**how)
    if not how:
        talk.told(InQuorum(EPOCH, STANDS.quorum._replace(formation=0, lease_s=0.0)))
    assert sent(advance_with_beacons(talk, 60), Resync) == []


def test_the_outage_log_states_how_long_training_continues() -> None:
    lines = [e.message for e in in_standing_quorum().advance(2.5) if isinstance(e, ToTrainer)]
    assert "training continues without it for up to 60 s" in str(lines)
