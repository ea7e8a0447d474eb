"""``Session``, the state machine of a trainer's listener, tested event by event in virtual time.

A listener is the process or thread that sends a trainer's heartbeats to the lighthouse, forwards failure
notifications to the trainer, and reports the trainer's exit.

- A Hello registers with the lighthouse, which answers with a Welcome.
- An incarnation is one registration of a replica. An eviction ends it.
- The lighthouse's epoch is a number that normally increases when the lighthouse restarts.
- Failure notifications are broadcast in batches with consecutive sequence numbers.
- A beacon is a periodic broadcast of the latest sequence number. A resync is a request for missed batches.
"""

from __future__ import annotations

import signal
from math import inf

import pytest

from procguard.client.membership.session import (
    BEACON_TIMEOUT_S,
    BROADCAST_TIMEOUT_S,
    EXIT_REPORT_TIMEOUT_S,
    SILENCE_TIMEOUT_MAX_S,
    SILENCE_TIMEOUT_S,
    Effect,
    Reconnect,
    Session,
    SessionState,
    Subscribe,
    ToLighthouse,
    ToTrainer,
    TrainerStatus,
)
from procguard.wire.diagnosis_messages import SavedState, Vitals
from procguard.wire.listener_messages import (
    ExcludedFromQuorum,
    IncarnationEnded,
    InQuorum,
    Joining,
    LighthouseUnavailable,
    LogLine,
    NewQuorumRequired,
    NotificationsUpToDate,
    PeerNotices,
    Ready,
    StopListener,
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
    TERMINATED,
    TOKEN,
    hello,
    incarnation_id,
    joined,
    notice,
    welcome,
)

TOPIC = b"\0own topic"


class Driver:
    """A session and a record of its messages to the lighthouse and the trainer."""

    def __init__(self, *, threaded: bool = False, forward_notices: bool = True) -> None:
        self.session = Session(threaded=threaded, topic=TOPIC, forward_notices=forward_notices)
        self.now = 100.0
        self.trainer = TrainerStatus(Phase.COMPUTE, 7, 3)
        self.effects: list[Effect] = []

    def _record(self, effects: tuple[Effect, ...]) -> list[Effect]:
        self.effects += effects
        return list(effects)

    def from_trainer(self, message: object) -> list[Effect]:
        return self._record(self.session.receive_from_trainer(message, self.now))  # type: ignore[arg-type]

    def receive(self, message: Message) -> list[Effect]:
        return self._record(self.session.receive(message, self.now))

    def broadcast(self, message: Message) -> list[Effect]:
        return self._record(self.session.receive_published(message, self.now))

    def died(self, cause: Cause = KILLED, step: int = 3) -> list[Effect]:
        return self._record(self.session.trainer_died(cause, step, self.now))

    def look(self, trainer: TrainerStatus) -> list[Effect]:
        return self._record(self.session.time_passed(trainer, self.now))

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
        raise AssertionError("time_passed did not advance the deadline")

    def registered(self, number: int = 1, **fields: int) -> Driver:
        """Join and receive the Welcome, so that the session sends heartbeats."""
        self.from_trainer(joined(number, **fields))
        self.receive(welcome(number, **fields))
        self.advance(0)
        assert self.session.state is SessionState.ACTIVE
        return self


def sent(effects: list[Effect], kind: type) -> list[Message]:
    return [e.message for e in effects if isinstance(e, ToLighthouse) and type(e.message) is kind]


def to_trainer(effects: list[Effect], kind: type) -> list[object]:
    return [e.message for e in effects if isinstance(e, ToTrainer) and type(e.message) is kind]


def batch(seq: int, *notices: object, epoch: int = EPOCH) -> NoticeBatch:
    return NoticeBatch(epoch, seq, notices)  # type: ignore[arg-type]


# --- joining ------------------------------------------------------------------------------------------


def test_the_session_sends_nothing_and_ignores_broadcasts_before_the_trainer_joins() -> None:
    driver = Driver()
    assert driver.session.next_deadline() == inf
    assert driver.look(TrainerStatus()) == []
    assert driver.broadcast(Beacon(EPOCH, 3)) == []
    assert driver.broadcast(batch(4, notice("b"))) == []


def test_when_the_trainer_joins_the_session_subscribes_and_sends_a_hello_and_a_heartbeat() -> None:
    """The session subscribes to the lighthouse's broadcasts. Its Hello names the trainer's incarnation."""
    driver = Driver()
    listen, registration = driver.from_trainer(joined(1, seq=4))
    assert listen == Subscribe(29511, (notice_topic(JOB), TOPIC))
    assert isinstance(registration, ToLighthouse)
    assert isinstance(registration.message, Hello)
    assert registration.message.claim == Claim(incarnation_id(1), None)
    assert registration.message.topic == TOPIC
    (beat,) = sent(driver.advance(0), Heartbeat)
    assert beat == Heartbeat(TOKEN, incarnation_id(1), False, False, Phase.COMPUTE, 7, 3)


def test_only_the_first_welcome_sends_the_trainer_a_ready_message() -> None:
    driver = Driver()
    driver.from_trainer(joined())
    assert to_trainer(driver.receive(welcome()), Ready) == [Ready()]
    assert to_trainer(driver.receive(welcome()), Ready) == [], "a second answer to a repeated Hello"


def test_a_welcome_for_another_incarnation_or_a_lower_epoch_is_ignored() -> None:
    driver = Driver()
    driver.from_trainer(joined(2))
    assert driver.receive(welcome(1)) == []
    assert driver.receive(welcome(2, epoch=EPOCH - 1)) == []
    assert driver.session.state is SessionState.REGISTERING


def test_hello_is_retried_with_backoff_until_it_is_answered() -> None:
    driver = Driver()
    driver.from_trainer(joined())
    assert len(sent(driver.advance(1.0), Hello)) == 4, "after 0.1, 0.3, 0.55 and 0.8 s"
    driver.receive(welcome())
    assert sent(driver.advance(1.0), Hello) == []


def test_heartbeats_follow_the_interval_without_a_burst_after_a_stall() -> None:
    driver = Driver().registered()
    driver.receive(Beacon(EPOCH, 0))
    assert len(sent(driver.advance(1.0), Heartbeat)) == 10
    driver.now += 1.0  # simulate a one-second stall of the listener
    assert len(sent(driver.advance(0.1), Heartbeat)) <= 3


def test_a_beacon_aligns_the_heartbeat_times_of_sessions_that_started_at_different_times() -> None:
    """Heartbeats that arrive together wake the lighthouse only once."""
    for late_s in (0.0, 0.03, 0.07, 0.099):
        driver = Driver()
        driver.now += late_s
        driver.registered().advance(1.0 - late_s)
        driver.broadcast(Beacon(EPOCH, 0))
        first, *others = [n for n in range(50) if sent(driver.advance(0.01), Heartbeat)]
        if first == 0:  # a beacon triggers an immediate heartbeat unless one was just sent
            first, *others = others
        assert [first, *others] == [9, 19, 29, 39, 49]


def test_with_a_long_heartbeat_interval_frequent_beacons_neither_delay_nor_add_heartbeats() -> None:
    interval_s = 2.0
    driver = Driver()
    driver.from_trainer(joined(1)._replace(settings=Settings(interval_s, 6.0, 6.0, 0.3, 60.0)))
    driver.receive(welcome(1))
    driver.advance(0)
    last, gaps = driver.now, []
    for _ in range(40):
        if sent(driver.advance(0.5) + driver.broadcast(Beacon(EPOCH, 0)) + driver.advance(0), Heartbeat):
            gaps.append(driver.now - last)
            last = driver.now
    assert min(gaps) >= 1.0 and max(gaps) <= 1.5 * interval_s


def test_heartbeats_alternate_between_the_send_only_channel_and_the_regular_connection() -> None:
    """All other messages to the lighthouse use only the regular connection."""
    driver = Driver().registered()
    outgoing = [effect for effect in driver.advance(1.0) if isinstance(effect, ToLighthouse)]
    ways = [effect.one_way for effect in outgoing if isinstance(effect.message, Heartbeat)]
    assert ways in ([True, False] * 5, [False, True] * 5)
    outgoing += [effect for effect in driver.died() if isinstance(effect, ToLighthouse)]
    assert not any(effect.one_way for effect in outgoing if not isinstance(effect.message, Heartbeat))


def test_heartbeats_are_flagged_as_threaded_if_the_listener_runs_as_a_thread() -> None:
    driver = Driver(threaded=True).registered()
    (beat,) = sent(driver.advance(0.1), Heartbeat)
    assert isinstance(beat, Heartbeat)
    assert beat.threaded


def test_heartbeats_report_that_the_trainer_process_is_suspended() -> None:
    driver = Driver().registered()
    driver.trainer = TrainerStatus(Phase.COLLECTIVE, 8, 4, is_suspended=True)
    (beat,) = sent(driver.advance(0.1), Heartbeat)
    assert beat == Heartbeat(TOKEN, incarnation_id(1), False, True, Phase.COLLECTIVE, 8, 4)


def test_checkpoint_status_is_reported_even_before_a_step_time_has_been_measured() -> None:
    driver = Driver().registered()
    assert sent(driver.advance(0.5), Vitals) == []
    failing = SavedState(1.0, None, None, is_failing=True)
    driver.trainer = driver.trainer._replace(saved=failing)
    assert sent(driver.advance(0.5), Vitals) == [Vitals(TOKEN, 0, 0, failing)]


# --- failure notifications ----------------------------------------------------------------------------


def test_failure_notifications_are_forwarded_to_the_trainer_with_the_lighthouses_epoch() -> None:
    driver = Driver().registered()
    effects = driver.broadcast(batch(1, notice("b"), notice("c")))
    assert effects == [ToTrainer(PeerNotices(EPOCH, (notice("b"), notice("c"))))]


def test_with_peer_notifications_disabled_only_the_replicas_own_eviction_reaches_the_trainer() -> None:
    driver = Driver(forward_notices=False).registered()
    assert to_trainer(driver.broadcast(batch(1, notice("b"))), PeerNotices) == []
    assert to_trainer(driver.broadcast(batch(2, notice("a", cause=STOPPED))), IncarnationEnded) == [
        IncarnationEnded(EPOCH, incarnation_id(1), STOPPED)
    ]


def test_a_batch_that_skips_sequence_numbers_is_forwarded_and_triggers_a_resync() -> None:
    driver = Driver().registered(seq=3)
    effects = driver.broadcast(batch(6, notice("c")))
    assert to_trainer(effects, PeerNotices) == [PeerNotices(EPOCH, (notice("c"),))], (
        "a batch is forwarded despite the gap"
    )
    assert sent(effects, Resync) == [Resync(TOKEN, EPOCH, 3)]
    effects = driver.receive(batch(6, notice("b"), notice("c")))
    assert to_trainer(effects, PeerNotices) == [PeerNotices(EPOCH, (notice("b"), notice("c")))]
    assert sent(driver.broadcast(Beacon(EPOCH, 6)), Resync) == []


def test_beacons_trigger_resyncs_until_the_missed_batch_arrives() -> None:
    driver = Driver().registered()
    assert sent(driver.broadcast(Beacon(EPOCH, 1)), Resync) == [Resync(TOKEN, EPOCH, 0)]
    assert sent(driver.broadcast(Beacon(EPOCH, 1)), Resync) == [Resync(TOKEN, EPOCH, 0)], (
        "the request is repeated"
    )
    driver.receive(batch(1, notice("b")))
    assert sent(driver.broadcast(Beacon(EPOCH, 1)), Resync) == []


def test_a_welcome_whose_sequence_number_reveals_missed_batches_triggers_a_resync() -> None:
    driver = Driver()
    driver.from_trainer(joined(seq=2))
    assert sent(driver.receive(welcome(seq=5)), Resync) == [Resync(TOKEN, EPOCH, 2)]


def test_sequence_numbers_restart_in_a_new_epoch_without_triggering_a_resync() -> None:
    driver = Driver().registered(seq=9)
    assert sent(driver.broadcast(Beacon(EPOCH + 1, 0)), Resync) == []
    effects = driver.broadcast(batch(1, notice("b"), epoch=EPOCH + 1))
    assert to_trainer(effects, PeerNotices) == [PeerNotices(EPOCH + 1, (notice("b"),))]
    assert sent(effects, Resync) == []


def test_a_batch_from_a_new_epoch_is_forwarded_and_that_epochs_earlier_batches_are_requested() -> None:
    driver = Driver().registered(seq=9)
    effects = driver.broadcast(batch(2, notice("b"), epoch=EPOCH + 1))
    assert to_trainer(effects, PeerNotices) == [PeerNotices(EPOCH + 1, (notice("b"),))]
    assert sent(effects, Resync) == [Resync(TOKEN, EPOCH + 1, 0)]


@pytest.mark.parametrize("broadcast_message", [batch(4, notice("b"), epoch=EPOCH - 1), Beacon(EPOCH - 1, 9)])
def test_a_broadcast_with_an_outdated_epoch_is_ignored_and_triggers_a_hello_with_the_latest_epoch(
    broadcast_message: Message,
) -> None:
    """The Hello makes the lighthouse raise its epoch, after which its notifications are forwarded.

    The lighthouse would not request a Hello itself if the trainer has already registered the replica.
    """
    driver = Driver().registered(seq=3)
    (registration,) = driver.broadcast(broadcast_message)
    assert isinstance(registration, ToLighthouse)
    assert isinstance(registration.message, Hello)
    assert registration.message.epoch == EPOCH
    assert driver.broadcast(broadcast_message) == [], "a Hello is already pending"
    driver.receive(welcome(epoch=EPOCH + 1))
    assert to_trainer(driver.broadcast(batch(1, notice("b"), epoch=EPOCH + 1)), PeerNotices) == [
        PeerNotices(EPOCH + 1, (notice("b"),))
    ]


def test_a_resync_response_from_an_older_epoch_is_dropped() -> None:
    driver = Driver().registered(seq=3)
    assert driver.receive(batch(4, notice("b"), epoch=EPOCH - 1)) == []


def test_batches_missed_before_the_trainer_rejoins_as_a_new_incarnation_are_still_requested() -> None:
    driver = Driver().registered(seq=3)
    driver.from_trainer(joined(2, seq=5))
    assert sent(driver.receive(welcome(2, seq=5)), Resync) == [Resync(TOKEN, EPOCH, 3)]


def test_notifications_about_the_replicas_earlier_incarnations_are_not_forwarded() -> None:
    driver = Driver().registered(3)
    assert driver.broadcast(batch(1, notice("a", 2), notice("a", 1, LEFT))) == []


# --- eviction -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("eviction_message", ["rejoin", "notice"])
def test_an_eviction_is_reported_to_the_trainer_once_and_stops_heartbeats(eviction_message: str) -> None:
    """The session learns of the eviction from either a direct message or a broadcast."""
    driver = Driver().registered()
    over = Rejoin(TOKEN, incarnation_id(1), STOPPED)
    effects = (
        driver.receive(over)
        if eviction_message == "rejoin"
        else driver.broadcast(batch(1, notice("a", cause=STOPPED)))
    )
    assert to_trainer(effects, IncarnationEnded) == [IncarnationEnded(EPOCH, incarnation_id(1), STOPPED)]
    assert driver.receive(over) == []
    assert sent(driver.advance(1.0), Heartbeat) == []
    assert sent(driver.effects[-3:], Hello) == []
    assert driver.session.state is SessionState.INACTIVE


def test_peer_notifications_are_still_forwarded_after_an_eviction() -> None:
    driver = Driver().registered()
    driver.receive(Rejoin(TOKEN, incarnation_id(1), STOPPED))
    assert to_trainer(driver.broadcast(batch(1, notice("b"))), PeerNotices) == [
        PeerNotices(EPOCH, (notice("b"),))
    ]


def test_an_eviction_message_for_an_earlier_incarnation_is_ignored() -> None:
    driver = Driver().registered(2)
    assert driver.receive(Rejoin(TOKEN, incarnation_id(1), STOPPED)) == []
    assert driver.session.state is SessionState.ACTIVE


def test_heartbeats_resume_for_a_new_incarnation_whose_hello_omits_the_previous_quorum() -> None:
    driver = Driver().registered()
    driver.from_trainer(InQuorum(EPOCH, QuorumClaim(QuorumId(EPOCH, 1), (("a", incarnation_id(1)),))))
    driver.receive(Rejoin(TOKEN, incarnation_id(1), STOPPED))
    (registration,) = sent(driver.from_trainer(joined(5)), Hello)
    assert isinstance(registration, Hello)
    assert registration.claim == Claim(incarnation_id(5), None)
    (beat,) = sent(driver.advance(0), Heartbeat)
    assert isinstance(beat, Heartbeat)
    assert beat.incarnation == incarnation_id(5)
    assert not any(isinstance(effect, Subscribe) for effect in driver.effects[-4:]), (
        "a rejoin does not subscribe again"
    )


def test_a_single_rank_trainer_is_not_notified_of_its_own_graceful_exit_from_the_job() -> None:
    driver = Driver().registered()
    assert to_trainer(driver.receive(Rejoin(TOKEN, incarnation_id(1), LEFT)), IncarnationEnded) == []
    assert driver.session.state is SessionState.INACTIVE


def test_a_trainer_is_notified_that_its_incarnation_ended_when_another_rank_of_its_replica_leaves() -> None:
    driver = Driver().registered()
    driver.session._hello = driver.session._hello._replace(group_world_size=2)
    assert to_trainer(driver.receive(Rejoin(TOKEN, incarnation_id(1), LEFT)), IncarnationEnded) == [
        IncarnationEnded(EPOCH, incarnation_id(1), LEFT)
    ]


def test_a_trainer_is_notified_that_its_incarnation_ended_when_another_rank_exits_on_sigterm() -> None:
    driver = Driver().registered()
    assert to_trainer(driver.broadcast(batch(1, notice("a", 1, TERMINATED))), IncarnationEnded) == [
        IncarnationEnded(EPOCH, incarnation_id(1), TERMINATED)
    ]


def test_the_trainer_is_notified_when_a_quorum_forms_without_its_replica() -> None:
    driver = Driver().registered()
    assert driver.receive(Excluded(TOKEN, QuorumId(EPOCH, 4))) == [
        ToTrainer(ExcludedFromQuorum(QuorumId(EPOCH, 4)))
    ]


@pytest.mark.parametrize(
    "message",
    [Excluded(TOKEN, QuorumId(EPOCH, 4)), Rejoin(TOKEN, incarnation_id(1), Cause(CauseKind.STALLED))],
)
def test_a_replica_dropped_for_stalling_is_flagged_as_left_behind_until_its_next_quorum(message):
    """The lighthouse either evicts the stalled replica or forms a quorum without it."""
    driver = Driver().registered()
    driver.receive(message)
    assert driver.session.is_left_behind
    driver.from_trainer(InQuorum(EPOCH, QuorumClaim(QuorumId(EPOCH, 5), ())))
    assert not driver.session.is_left_behind


# --- a lighthouse that was restarted, or is silent ----------------------------------------------------


def test_the_hello_to_a_restarted_lighthouse_includes_the_incarnation_and_current_quorum() -> None:
    driver = Driver().registered()
    claimed = QuorumClaim(QuorumId(EPOCH, 1), (("a", incarnation_id(1)), ("b", incarnation_id(2))))
    driver.from_trainer(InQuorum(EPOCH + 5, claimed))
    (registration,) = sent(driver.receive(HelloWanted(EPOCH + 1)), Hello)
    assert isinstance(registration, Hello)
    assert registration.claim == Claim(incarnation_id(1), claimed)
    assert registration.epoch == EPOCH + 5, "the Hello carries the highest epoch seen"
    assert sent(driver.receive(HelloWanted(EPOCH + 1)), Hello) == [], "a Hello is already pending"


def test_after_an_eviction_the_session_ignores_the_lighthouses_request_to_register_again() -> None:
    driver = Driver().registered()
    driver.receive(Rejoin(TOKEN, incarnation_id(1), STOPPED))
    assert driver.receive(HelloWanted(EPOCH + 1)) == [], "only the trainer may join again"


def test_a_repeated_rejection_of_the_sessions_hello_is_logged_only_once() -> None:
    driver = Driver()
    driver.from_trainer(joined())
    refused = Rejected(Rejection.BURIED, "this process was reported dead", "", 0)
    (outgoing,) = to_trainer(driver.receive(refused), LogLine)
    assert isinstance(outgoing, LogLine)
    assert "reported dead" in outgoing.text
    assert driver.receive(refused) == []


@pytest.mark.parametrize("forward_notices", [True, False])
def test_the_session_does_not_reconnect_while_beacons_keep_arriving(forward_notices: bool) -> None:
    """The lighthouse does not answer heartbeats, so only its beacons show that it is alive."""
    driver = Driver(forward_notices=forward_notices)
    (listen, _) = driver.from_trainer(joined())
    assert listen == Subscribe(29511, (notice_topic(JOB), TOPIC))
    driver.receive(welcome())
    for _ in range(60):
        driver.broadcast(Beacon(EPOCH, 0))
        assert not any(isinstance(effect, Reconnect) for effect in driver.advance(0.5))


def test_reconnects_back_off_while_the_lighthouse_is_silent() -> None:
    driver = Driver().registered()
    assert not any(isinstance(effect, Reconnect) for effect in driver.advance(SILENCE_TIMEOUT_S - 0.01))
    effects = driver.advance(0.02)
    assert effects.index(Reconnect()) < effects.index(ToLighthouse(sent(effects, Hello)[0])), (
        "the Hello is sent on the new connection"
    )
    assert to_trainer(effects, LighthouseUnavailable) == [LighthouseUnavailable(is_away=True)]
    gaps, last = [], driver.now
    for _ in range(4):
        while not any(isinstance(effect, Reconnect) for effect in driver.advance(0.5)):
            assert driver.now - last <= SILENCE_TIMEOUT_MAX_S
        gaps.append(round(driver.now - last))
        last = driver.now
    assert gaps == [4, 8, SILENCE_TIMEOUT_MAX_S, SILENCE_TIMEOUT_MAX_S]
    effects = driver.broadcast(Beacon(EPOCH, 0))
    assert to_trainer(effects, LogLine) == [LogLine(20, "The lighthouse is reachable again")]
    assert to_trainer(effects, LighthouseUnavailable) == [LighthouseUnavailable(is_away=False)]


def test_missing_beacons_first_trigger_resyncs_and_eventually_a_reconnect() -> None:
    driver = Driver().registered(seq=4)
    began = driver.now
    while driver.now < began + BROADCAST_TIMEOUT_S - BEACON_TIMEOUT_S:
        effects = driver.advance(BEACON_TIMEOUT_S)
        assert sent(effects, Resync) == [Resync(TOKEN, EPOCH, 4)]
        assert not any(isinstance(effect, Reconnect) for effect in effects)
        driver.receive(NoticeBatch(EPOCH, 4, ()))
    effects = driver.advance(BEACON_TIMEOUT_S)
    assert any(isinstance(effect, Reconnect) for effect in effects), "no broadcast has arrived"
    assert "No broadcast" in to_trainer(effects, LogLine)[0].text
    driver.broadcast(Beacon(EPOCH, 4))
    assert sent(driver.advance(BEACON_TIMEOUT_S / 2), Resync) == []


def test_after_an_eviction_the_session_reconnects_to_a_silent_lighthouse_without_sending_a_hello() -> None:
    driver = Driver().registered()
    driver.receive(Rejoin(TOKEN, incarnation_id(1), STOPPED))
    effects = driver.advance(SILENCE_TIMEOUT_S)
    assert any(isinstance(effect, Reconnect) for effect in effects)
    assert sent(effects, Hello) == []


# --- trainer exit -------------------------------------------------------------------------------------


def test_the_exit_report_is_repeated_until_it_is_acknowledged() -> None:
    driver = Driver().registered()
    driver.from_trainer(UncaughtError("ValueError: no such shape"))
    (obituary,) = sent(driver.died(), Obituary)
    assert isinstance(obituary, Obituary)
    assert obituary.token == TOKEN
    assert obituary.cause == KILLED._replace(text="ValueError: no such shape")
    effects = driver.advance(1.0)
    assert len(sent(effects, Obituary)) == 4
    assert sent(effects, Heartbeat) == []
    driver.receive(Ack(KIND_OF[Leave], TOKEN))
    assert driver.session.state is SessionState.REPORTING_EXIT
    driver.receive(Ack(KIND_OF[Obituary], TOKEN))
    assert driver.session.state is SessionState.DONE
    assert driver.session.next_deadline() == inf


def test_the_exit_report_keeps_the_exit_causes_own_text_instead_of_an_uncaught_exceptions_message() -> None:
    driver = Driver().registered()
    driver.from_trainer(UncaughtError("KeyboardInterrupt: "))
    (obituary,) = sent(driver.died(KILLED._replace(text="core")), Obituary)
    assert isinstance(obituary, Obituary)
    assert obituary.cause.text == "core"


def test_exit_code_0_is_reported_as_a_graceful_leave() -> None:
    driver = Driver().registered()
    effects = driver.died(Cause(CauseKind.PROCESS_EXIT, exit_code=0), step=8)
    assert effects == [ToLighthouse(Leave(TOKEN, incarnation_id(1), 8))]
    driver.receive(Ack(KIND_OF[Leave], TOKEN))
    assert driver.session.state is SessionState.DONE


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_an_exit_by_sigterm_sigint_or_sighup_is_reported_as_a_graceful_leave(number: int) -> None:
    (obituary,) = sent(Driver().registered().died(KILLED._replace(signal=number)), Obituary)
    assert isinstance(obituary, Obituary)
    assert obituary.cause == Cause(CauseKind.LEFT, signal=number)


def test_a_termination_signal_after_an_uncaught_error_counts_as_a_failure() -> None:
    """Non-daemon threads can keep a crashed trainer alive until it receives SIGTERM."""
    driver = Driver().registered()
    driver.from_trainer(UncaughtError("ValueError: bad"))
    (obituary,) = sent(driver.died(KILLED._replace(signal=signal.SIGTERM)), Obituary)
    assert isinstance(obituary, Obituary)
    assert str(obituary.cause) == "killed by SIGTERM (ValueError: bad)"


def test_a_clean_exit_is_reported_again_after_a_hello_if_the_lighthouse_has_restarted() -> None:
    driver = Driver().registered()
    driver.died(Cause(CauseKind.PROCESS_EXIT, exit_code=0), step=8)
    effects = driver.receive(HelloWanted(EPOCH + 1))
    assert [type(message) for message in (e.message for e in effects)] == [Hello, Leave]
    driver.receive(Ack(KIND_OF[Leave], TOKEN))
    assert driver.session.state is SessionState.DONE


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
def test_an_error_exit_an_unknown_exit_status_or_an_exec_is_reported_as_a_failure(cause: Cause) -> None:
    driver = Driver().registered()
    (obituary,) = sent(driver.died(cause), Obituary)
    assert isinstance(obituary, Obituary)
    assert obituary.cause == cause


def test_the_session_stops_retrying_an_unacknowledged_exit_report_after_a_timeout() -> None:
    driver = Driver().registered()
    driver.died()
    driver.advance(EXIT_REPORT_TIMEOUT_S - 0.01)
    assert driver.session.state is SessionState.REPORTING_EXIT
    assert any(isinstance(effect, Reconnect) for effect in driver.effects), (
        "the report is retried on a new connection"
    )
    driver.advance(0.01)
    assert driver.session.state is SessionState.DONE


def test_an_exit_before_joining_is_not_reported() -> None:
    driver = Driver()
    assert driver.died() == []
    assert driver.session.state is SessionState.DONE


@pytest.mark.parametrize(
    ("cause", "reported_as"), [(KILLED, KILLED), (Cause(CauseKind.PROCESS_EXIT, 0), LEFT)]
)
def test_a_trainer_exit_while_its_join_is_in_progress_is_reported_to_the_lighthouse(
    cause: Cause, reported_as: Cause
) -> None:
    """The lighthouse may have registered the trainer already, although the Welcome has not arrived."""
    driver, dead = Driver(), hello()
    driver.from_trainer(Joining(dead))
    assert driver.session.next_deadline() == inf
    outgoing = driver.died(cause) + driver.advance(0.15)
    outgoing = [ToLighthouse(each.message._replace(step=0)) for each in outgoing]
    assert outgoing == [ToLighthouse(Obituary(JOB, TOKEN, dead.process, reported_as))] * 2, (
        "retried until acknowledged"
    )
    driver.receive(Ack(KIND_OF[Obituary], TOKEN))
    assert driver.session.state is SessionState.DONE


def test_a_join_message_from_the_trainer_that_is_read_after_its_exit_is_ignored() -> None:
    driver = Driver().registered()
    driver.died()
    assert driver.from_trainer(joined(2)) == []
    assert sent(driver.advance(1.0), Heartbeat) == []
    assert driver.session.state is SessionState.REPORTING_EXIT


def test_a_trainer_exit_that_is_detected_twice_is_reported_once() -> None:
    driver = Driver().registered()
    driver.died()
    assert driver.died() == []


def test_the_exit_of_an_evicted_trainer_is_still_reported() -> None:
    """Without the report, the lighthouse could later treat the exited trainer as alive."""
    driver = Driver().registered()
    driver.receive(Rejoin(TOKEN, incarnation_id(1), STOPPED))
    assert len(sent(driver.died(), Obituary)) == 1
    assert to_trainer(driver.receive(Rejoin(TOKEN, incarnation_id(1), STOPPED)), IncarnationEnded) == []


def test_a_stop_command_from_the_trainer_finishes_the_session_without_an_exit_report() -> None:
    driver = Driver().registered()
    assert driver.from_trainer(StopListener()) == []
    assert driver.session.state is SessionState.DONE
    assert driver.died() == []


# --- quorum leases --------------------------------------------------------------------------------------

LEASE_S = 60.0
STANDING_QUORUM = InQuorum(EPOCH, QuorumClaim(QuorumId(EPOCH, 1), (("a", incarnation_id(1)),), 3, LEASE_S))


def in_standing_quorum(**session_options: bool) -> Driver:
    """Return a driver whose replica has a quorum that it may reuse until the lease expires."""
    driver = Driver(**session_options)
    driver.from_trainer(joined())
    driver.receive(welcome())
    driver.from_trainer(STANDING_QUORUM)
    return driver


def advance_with_beacons(driver: Driver, seconds: int) -> list[Effect]:
    effects = []
    for _ in range(2 * seconds):
        effects += driver.advance(0.5)
        effects += driver.broadcast(Beacon(EPOCH, 0))
    return effects


def test_a_quorum_lease_is_renewed_by_a_resync_well_before_it_expires() -> None:
    """The lease is the period in which a replica may reuse its quorum. It counts from the resync request."""
    driver = in_standing_quorum()
    began_at = driver.now
    (resync, *_) = sent(advance_with_beacons(driver, 10), Resync)
    assert isinstance(resync, Resync)
    assert began_at < resync.asked_at < began_at + LEASE_S / 4
    driver.now += 3.0
    answer = driver.receive(NoticeBatch(EPOCH, 0, (), None, resync.asked_at))
    assert answer == [ToTrainer(NotificationsUpToDate(resync.asked_at))], (
        "the lease counts from the request, not the reply"
    )


def test_a_batch_that_is_not_a_reply_to_a_timestamped_resync_does_not_renew_the_quorum_lease() -> None:
    """The lease is the period in which a replica may reuse its quorum."""
    assert in_standing_quorum().receive(NoticeBatch(EPOCH, 0, ())) == []


def test_a_resync_reply_delivers_its_notifications_to_the_trainer_before_renewing_the_lease() -> None:
    """The lease is the period in which a replica may reuse its quorum.

    A notification may invalidate that quorum, so it must arrive first.
    """
    over = Regroup(QuorumId(EPOCH, 1), 3, 7, is_over=False)
    effects = in_standing_quorum().receive(NoticeBatch(EPOCH, 1, (notice("b"),), over, 101.0))
    assert [type(e.message) for e in effects if isinstance(e, ToTrainer)] == [
        PeerNotices,
        NewQuorumRequired,
        NotificationsUpToDate,
    ]


@pytest.mark.parametrize("session_options", [{"forward_notices": False}, {}])
def test_no_lease_renewal_is_requested_if_the_quorum_has_no_lease_or_peer_notifications_are_off(
    session_options: dict[str, bool],
) -> None:
    """The lease is the period in which a replica may reuse its quorum."""
    driver = in_standing_quorum(**session_options)
    if not session_options:
        driver.from_trainer(InQuorum(EPOCH, STANDING_QUORUM.quorum._replace(formation=0, lease_s=0.0)))
    assert sent(advance_with_beacons(driver, 60), Resync) == []


def test_the_log_states_how_long_training_can_continue_without_the_lighthouse() -> None:
    driver = in_standing_quorum()
    driver.advance(1.5)
    driver.trainer = driver.trainer._replace(step=4)
    assert "training continues without it for up to 60 s" in str(to_trainer(driver.advance(1.0), LogLine))


def test_the_log_does_not_claim_that_training_continues_if_the_last_step_preceded_the_outage() -> None:
    driver = in_standing_quorum()
    driver.advance(0.3)
    driver.trainer = driver.trainer._replace(step=4)
    lines = str(to_trainer(driver.advance(30), LogLine))
    assert "has not advanced past step 4" in lines and "training continues" not in lines
