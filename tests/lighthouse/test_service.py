"""The lighthouse's event loop: timeouts, the order of its actions, and robustness against bad peers.

The tests use a fake transport and a virtual clock. The loop reads raw messages (frames) from the transport's
inbox and passes them to the core, which is the lighthouse's state machine. A notice announces to the peers
that a member has failed or left. A stall is a period in which the loop did not run.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable

import pytest

from procguard.errors import StateError
from procguard.lighthouse.core import Core
from procguard.lighthouse.events import Effect, Event, LighthouseOptions, MessageReceived, TurnEnded
from procguard.lighthouse.service import (
    BATCH_COUNT_MAX,
    NOISY_BATCH_COUNT_MAX,
    REFUSALS_KEPT_MAX,
    YIELD_S,
    Service,
)
from procguard.transport.base import (
    AllowListReloaded,
    DescriptorsLow,
    Frame,
    HandshakeFailed,
    Inbound,
    KeyRefused,
    OneWayFrame,
    OperatorFrame,
    Subscribed,
    Unsubscribed,
)
from procguard.wire.codec import decode, encode
from procguard.wire.messages import (
    Beacon,
    CauseKind,
    Heartbeat,
    Hello,
    Incarnation,
    Kill,
    Leave,
    NoticeBatch,
    OperatorAnswer,
    OperatorResult,
    Phase,
    Process,
    Settings,
    Welcome,
    listener_topic,
    notice_topic,
)
from procguard.wire.protocol import Message
from procguard.wire.snapshot_messages import MemberState, SnapshotRequest
from tests.transport.memory import MemoryNetwork

EPOCH = 1_000
INTERVAL_S, TIMEOUT_S = 0.1, 1.0
SETTINGS = Settings(INTERVAL_S, TIMEOUT_S, 5.0, 0.3, 60.0)
OPTIONS = LighthouseOptions(SETTINGS, min_replicas=1, notice_port=29511, restarted=False)
DRAIN_COST_S = 0.02


class Clock:
    def __init__(self) -> None:
        self.now = 50.0

    def __call__(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


class FakeTransport:
    """A fake transport whose inbox the test fills. Waiting on an empty inbox advances the clock."""

    port, notice_port = 29510, 29511

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.inbox: deque[Inbound] = deque()
        self.sent: list[tuple[bytes, Message]] = []
        self.published: list[bytes] = []
        self.waits: list[float] = []
        self.gone: set[bytes] = set()
        self.flood: Frame | None = None
        self.dropped = 0
        """The number of frames at the head of the inbox that the transport drops as non-messages."""

    def wait(self, timeout_s: float) -> None:
        self.waits.append(timeout_s)
        if not self.inbox and not self.flood:
            self.clock.sleep(timeout_s)

    def drain(self, count_max: int) -> list[Inbound]:
        count_max, self.dropped = count_max - self.dropped, 0
        batch = [self.inbox.popleft() for _ in range(min(count_max, len(self.inbox)))]
        if self.flood:
            self.clock.sleep(DRAIN_COST_S)
            batch += [self.flood] * (count_max - len(batch))
        return batch

    def send(self, peer: bytes, frame: bytes) -> bool:
        if peer in self.gone:
            return False
        self.sent.append((peer, decode(frame)))
        return True

    def publish(self, frame: bytes) -> None:
        self.published.append(frame)

    def wake(self) -> None:
        raise AssertionError("only a signal handler may call wake()")

    def close(self) -> None:
        raise AssertionError("the service must not close the transport")


class Lighthouse:
    """The lighthouse service with a fake transport, clock and disk."""

    def __init__(self, core: Core | None = None) -> None:
        self.clock = Clock()
        self.wire = FakeTransport(self.clock)
        self.core = core or Core(OPTIONS, EPOCH, self.clock())
        self.persisted: list[int] = []
        self.pauses: list[float] = []
        self.service = Service(self.core, self.wire, self.persist, self.clock, self.pause)

    def persist(self, epoch: int) -> None:
        self.persisted.append(epoch)

    def pause(self, seconds: float) -> None:
        self.pauses.append(seconds)
        self.clock.sleep(seconds)

    def receives(self, *messages: Message) -> None:
        """Queue the messages in one batch from a single peer."""
        self.wire.inbox.extend(Frame(b"peer", encode(message)) for message in messages)

    def receives_one_way(self, *messages: Message) -> None:
        """Queue the messages on the notification connection."""
        self.wire.inbox.extend(OneWayFrame(encode(message)) for message in messages)

    def turn(self) -> None:
        self.service.run_once()

    def until(self, condition: Callable[[], bool], within_s: float) -> None:
        deadline = self.clock() + within_s
        while not condition():
            assert self.clock() < deadline, f"not within {within_s} s"
            self.turn()

    def join(self, name: str) -> Incarnation:
        self.receives(hello(name))
        self.turn()
        _, welcome = self.wire.sent.pop()
        assert isinstance(welcome, Welcome)
        return welcome.incarnation

    def receives_heartbeat(self, name: str, incarnation: Incarnation) -> None:
        self.receives(heartbeat_of(name, incarnation))

    def state(self, name: str) -> MemberState:
        (job,) = self.core.snapshot("", self.clock()).jobs
        return next(member.state for member in job.members if member.replica_id == name)

    def counter(self, name: str) -> int:
        counters = self.core.snapshot("", self.clock()).counters
        return next((counter.value for counter in counters if counter.name == name), 0)

    def notices(self) -> list[NoticeBatch]:
        topic = notice_topic("train")
        assert all(frame.startswith(topic) for frame in self.wire.published)
        messages = [decode(frame.removeprefix(topic)) for frame in self.wire.published]
        assert all(isinstance(message, (NoticeBatch, Beacon)) for message in messages)
        return [message for message in messages if isinstance(message, NoticeBatch)]


def token(name: str) -> bytes:
    return name.encode().ljust(16, b".")


def hello(name: str, topic: bytes = b"", epoch: int = 0) -> Hello:
    process = Process("host", "boot", 7, 8)
    return Hello("train", name, token(name), process, 0, 1, "run", None, topic, "", epoch, 1, 0.0)


def heartbeat_of(name: str, incarnation: Incarnation) -> Heartbeat:
    return Heartbeat(token(name), incarnation, False, False, Phase.COMPUTE, 1, 1)


@pytest.fixture
def lighthouse() -> Lighthouse:
    return Lighthouse()


# --- time


def test_a_failure_notice_is_published_when_a_members_heartbeats_stop(lighthouse: Lighthouse) -> None:
    a = lighthouse.join("a")
    lighthouse.receives_heartbeat("a", a)
    lighthouse.until(lambda: bool(lighthouse.notices()), within_s=TIMEOUT_S + INTERVAL_S)
    ((notice,),) = [batch.notices for batch in lighthouse.notices()]
    assert (notice.replica_id, notice.incarnation) == ("a", a)
    assert notice.cause.kind is CauseKind.HEARTBEAT_TIMEOUT


def test_a_member_does_not_time_out_if_its_heartbeat_is_already_in_the_inbox(lighthouse: Lighthouse) -> None:
    a = lighthouse.join("a")
    lighthouse.receives_heartbeat("a", a)
    lighthouse.turn()
    over = lighthouse.clock() + TIMEOUT_S
    lighthouse.until(lambda: lighthouse.clock() > over - INTERVAL_S * 0.8, within_s=TIMEOUT_S)
    lighthouse.clock.sleep(INTERVAL_S * 0.9)
    assert lighthouse.clock() > over
    lighthouse.receives_heartbeat("a", a)
    lighthouse.turn()
    assert lighthouse.counter("stalls of the lighthouse's own loop") == 0
    assert lighthouse.state("a") is MemberState.ALIVE


def test_an_idle_loop_waits_at_most_half_a_heartbeat_interval_per_iteration(
    lighthouse: Lighthouse,
) -> None:
    lighthouse.until(lambda: lighthouse.clock() > 53.0, within_s=4.0)
    assert max(lighthouse.wire.waits) == INTERVAL_S / 2
    assert min(lighthouse.wire.waits) >= 0.0
    # The core's next deadline is a periodic broadcast, which is sent every 0.5 s.
    assert lighthouse.core.next_deadline() - lighthouse.clock() <= 0.5


def test_a_stall_is_logged_and_resets_the_heartbeat_timeout_instead_of_failing_a_member(
    lighthouse: Lighthouse, caplog: pytest.LogCaptureFixture
) -> None:
    a = lighthouse.join("a")
    lighthouse.receives_heartbeat("a", a)
    lighthouse.turn()
    lighthouse.clock.sleep(30.0)
    lighthouse.turn()
    assert lighthouse.state("a") is MemberState.ALIVE
    assert lighthouse.counter("stalls of the lighthouse's own loop") == 1
    woke = lighthouse.clock()
    lighthouse.until(lambda: bool(lighthouse.notices()), within_s=TIMEOUT_S + INTERVAL_S)
    assert lighthouse.clock() >= woke + TIMEOUT_S
    assert "lighthouse stalled" in caplog.text


def test_a_stall_while_reading_the_inbox_does_not_fail_a_member_with_a_queued_heartbeat(
    lighthouse: Lighthouse, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = lighthouse.join("a")
    lighthouse.receives_heartbeat("a", a)
    lighthouse.turn()
    drain = lighthouse.wire.drain
    stalls = [2 * TIMEOUT_S]

    def stalling_drain(count_max: int) -> list[Inbound]:
        if count_max == BATCH_COUNT_MAX and stalls:
            lighthouse.clock.sleep(stalls.pop())
        return drain(count_max)

    monkeypatch.setattr(lighthouse.wire, "drain", stalling_drain)
    lighthouse.receives(*[heartbeat_of("nobody", Incarnation(1, 1))] * 600, heartbeat_of("a", a))
    lighthouse.turn()
    assert lighthouse.wire.inbox, "its heartbeat is not read yet"
    lighthouse.until(lambda: not lighthouse.wire.inbox, within_s=INTERVAL_S)
    assert lighthouse.notices() == []
    assert lighthouse.state("a") is MemberState.ALIVE
    assert lighthouse.counter("stalls of the lighthouse's own loop") == 1


def test_a_pause_shorter_than_the_heartbeat_interval_is_not_a_stall(lighthouse: Lighthouse) -> None:
    for _ in range(20):
        lighthouse.clock.sleep(INTERVAL_S * 0.9)
        lighthouse.turn()
    assert lighthouse.counter("stalls of the lighthouse's own loop") == 0


def test_during_a_message_flood_a_dead_member_times_out_and_a_live_member_does_not(
    lighthouse: Lighthouse,
) -> None:
    alive, dead = lighthouse.join("alive"), lighthouse.join("dead")
    lighthouse.receives(heartbeat_of("alive", alive), heartbeat_of("dead", dead))
    lighthouse.turn()
    lighthouse.wire.flood = Frame(b"flooder", encode(heartbeat_of("nobody", Incarnation(1, 1))))

    def is_published() -> bool:
        lighthouse.receives_heartbeat("alive", alive)
        return bool(lighthouse.notices())

    lighthouse.until(is_published, within_s=TIMEOUT_S + 2 * INTERVAL_S)
    ((notice,),) = [batch.notices for batch in lighthouse.notices()]
    assert notice.replica_id == "dead"
    assert lighthouse.state("alive") is MemberState.ALIVE
    assert lighthouse.counter("stalls of the lighthouse's own loop") == 0


def test_a_message_flood_does_not_delay_the_notice_that_a_member_left(
    lighthouse: Lighthouse, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The notice is published right after the batch of frames that contains the Leave message."""
    a = lighthouse.join("a")
    published_at: list[float] = []
    monkeypatch.setattr(lighthouse.wire, "publish", lambda frame: published_at.append(lighthouse.clock()))
    lighthouse.wire.flood = Frame(b"flooder", encode(heartbeat_of("nobody", Incarnation(1, 1))))
    lighthouse.receives(Leave(token("a"), a, 5))
    started_at = lighthouse.clock()
    lighthouse.turn()
    assert published_at[0] == started_at + DRAIN_COST_S
    assert lighthouse.clock() > started_at + DRAIN_COST_S, "the loop kept reading the flood"


def test_frames_are_read_in_smaller_batches_while_invalid_frames_arrive(
    lighthouse: Lighthouse, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Smaller batches limit how long invalid frames can delay the notice that a member has left."""
    inbox, unread = lighthouse.wire.inbox, []
    members = {name: lighthouse.join(name) for name in "abc"}
    monkeypatch.setattr(lighthouse.wire, "publish", lambda frame: unread.append(len(inbox)))

    def frames_read_before_the_notice(name: str, filler: Frame) -> int:
        unread.clear()
        inbox.extend([filler] * (NOISY_BATCH_COUNT_MAX + 10))
        lighthouse.receives(Leave(token(name), members[name], 5))
        inbox.extend([filler] * BATCH_COUNT_MAX)
        while inbox:
            lighthouse.turn()
        return BATCH_COUNT_MAX - unread[0]

    assert frames_read_before_the_notice("a", Frame(b"flooder", b"\xc1")) < NOISY_BATCH_COUNT_MAX
    heartbeat = Frame(b"c", encode(heartbeat_of("c", members["c"])))
    assert frames_read_before_the_notice("b", heartbeat) > NOISY_BATCH_COUNT_MAX


def test_one_loop_iteration_drains_an_inbox_that_holds_several_batches_of_frames(
    lighthouse: Lighthouse,
) -> None:
    a = lighthouse.join("a")
    junk = [heartbeat_of("nobody", Incarnation(1, 1))] * (3 * BATCH_COUNT_MAX)
    lighthouse.receives(*junk, Leave(token("a"), a, 5))
    lighthouse.turn()
    assert not lighthouse.wire.inbox
    assert [notice.step for batch in lighthouse.notices() for notice in batch.notices] == [5]


def test_the_notice_caused_by_the_first_frame_is_published_before_the_next_frame_is_handled(
    lighthouse: Lighthouse,
) -> None:
    a, b = lighthouse.join("a"), lighthouse.join("b")
    lighthouse.receives(Leave(token("a"), a, 5), Leave(token("b"), b, 5))
    lighthouse.turn()
    assert [len(batch.notices) for batch in lighthouse.notices()] == [1, 1]


def test_a_valid_frame_is_handled_in_the_same_iteration_if_the_transport_drops_the_one_before(
    lighthouse: Lighthouse,
) -> None:
    a = lighthouse.join("a")
    lighthouse.wire.dropped = 1
    lighthouse.receives(Leave(token("a"), a, 5))
    lighthouse.turn()
    assert len(lighthouse.notices()) == 1


def test_the_loop_sleeps_briefly_to_batch_heartbeats_only_while_they_arrive_at_a_high_rate(
    lighthouse: Lighthouse,
) -> None:
    a = lighthouse.join("a")

    def sleeps_after_receiving(*frames: Message) -> list[float]:
        lighthouse.pauses.clear()
        lighthouse.clock.sleep(0.1)
        lighthouse.receives(*frames)
        while lighthouse.wire.inbox:
            lighthouse.turn()
        lighthouse.turn()  # Run one more iteration with an empty inbox.
        return lighthouse.pauses

    assert sleeps_after_receiving(heartbeat_of("a", a)) == []
    assert sleeps_after_receiving(*[heartbeat_of("a", a)] * 50) == [0.001] * 2
    assert sleeps_after_receiving(heartbeat_of("a", a)) == []
    assert sleeps_after_receiving(*[SnapshotRequest("default")] * 50) == [], "requests are not delayed"


# --- incoming messages


def test_a_heartbeat_on_the_one_way_notice_connection_keeps_a_member_alive_and_gets_no_reply(
    lighthouse: Lighthouse,
) -> None:
    incarnation = lighthouse.join("a")
    for _ in range(40):
        lighthouse.receives_one_way(heartbeat_of("a", incarnation))
        lighthouse.turn()
        # With an empty inbox, this iteration advances the clock by half a heartbeat interval.
        lighthouse.turn()
    assert lighthouse.state("a") is MemberState.ALIVE
    answers = len(lighthouse.wire.sent)
    lighthouse.receives_one_way(
        heartbeat_of("a", incarnation._replace(number=incarnation.number + 7)), hello("b")
    )
    lighthouse.turn()
    assert len(lighthouse.wire.sent) == answers, "one-way frames are never answered"


def test_a_monitor_process_gets_the_reply_to_its_join_request_only_after_it_subscribes(
    lighthouse: Lighthouse,
) -> None:
    """A trainer's monitor process subscribes to notices. Unsubscribing counts as a lost connection."""
    topic = listener_topic(b"x" * 8)
    lighthouse.receives(hello("a", topic))
    lighthouse.turn()
    assert lighthouse.wire.sent == []
    lighthouse.wire.inbox.append(Subscribed(topic))
    lighthouse.turn()
    assert [type(message) for _, message in lighthouse.wire.sent] == [Welcome]
    lighthouse.wire.inbox.append(Unsubscribed(topic))
    lighthouse.turn()
    assert lighthouse.state("a") is MemberState.SUSPECT


GARBAGE = [
    b"",
    b"\xc1",
    b"GET / HTTP/1.1\r\n\r\n",
    b"\x00" * (1 << 20),
    encode(hello("a"))[:-1],
    b"\x92\x02\x01",
]


def test_invalid_frames_are_dropped_counted_and_logged_once_a_second(
    lighthouse: Lighthouse, caplog: pytest.LogCaptureFixture
) -> None:
    lighthouse.wire.inbox.extend(Frame(b"stranger", payload) for payload in GARBAGE)
    a = lighthouse.join("a")
    assert lighthouse.counter("invalid frames") == len(GARBAGE)
    assert caplog.text.count("Dropped an invalid frame") == 1
    for _ in range(50):
        lighthouse.wire.inbox.append(Frame(b"stranger", b"\xc1"))
        lighthouse.receives(heartbeat_of("a", a))
        lighthouse.clock.sleep(0.045)
        lighthouse.turn()
    assert caplog.text.count("Dropped an invalid frame") == 3
    assert "22 similar" in caplog.text
    assert lighthouse.state("a") is MemberState.ALIVE


def test_failed_handshakes_are_logged_once_a_second(
    lighthouse: Lighthouse, caplog: pytest.LogCaptureFixture
) -> None:
    lighthouse.wire.inbox.extend([HandshakeFailed("an HTTP client, it seems")] * 50)
    lighthouse.turn()
    assert caplog.text.count("an HTTP client, it seems") == 1
    assert lighthouse.counter("failed handshakes") == 50


def test_running_out_of_file_descriptors_logs_an_error_with_a_hint(
    lighthouse: Lighthouse, caplog: pytest.LogCaptureFixture
) -> None:
    lighthouse.wire.inbox.append(DescriptorsLow(1000, 1024))
    lighthouse.turn()
    [error] = [record.message for record in caplog.records if record.levelname == "ERROR"]
    assert "1000 of 1024" in error
    assert "ulimit -Hn" in error


def test_a_rejected_client_key_is_logged_once_but_every_rejection_is_counted(
    lighthouse: Lighthouse, caplog: pytest.LogCaptureFixture
) -> None:
    refused = KeyRefused("refused keys", "key 0123 was turned away")
    for _ in range(3):
        lighthouse.wire.inbox.extend([refused] * 50)
        lighthouse.turn()
        lighthouse.clock.sleep(10.0)
    assert caplog.text.count("Refused: key 0123 was turned away") == 1
    assert lighthouse.counter("refused keys") == 150


def test_many_different_rejected_keys_are_logged_once_a_second_and_use_bounded_memory(
    lighthouse: Lighthouse, caplog: pytest.LogCaptureFixture
) -> None:
    count = 3 * REFUSALS_KEPT_MAX
    lighthouse.wire.inbox.extend([KeyRefused("refused keys", f"key {n}") for n in range(count)])
    lighthouse.turn()
    assert caplog.text.count("Refused: key") == 1
    assert len(lighthouse.service._refused) == REFUSALS_KEPT_MAX
    assert lighthouse.counter("refused keys") == count


def test_reloading_the_key_allow_list_is_logged_and_lets_a_rejected_key_be_logged_again(
    lighthouse: Lighthouse, caplog: pytest.LogCaptureFixture
) -> None:
    refused = KeyRefused("refused keys", "key 0123")
    for inbound in (
        refused,
        AllowListReloaded("The allow-list was read again: 1 added (c), 4 keys"),
        refused,
    ):
        lighthouse.wire.inbox.append(inbound)
        lighthouse.turn()
        lighthouse.clock.sleep(10.0)
    assert caplog.text.count("The allow-list was read again: 1 added (c)") == 1
    assert caplog.text.count("Refused: key 0123") == 2


def test_a_kill_request_evicts_a_member_only_if_it_comes_from_an_authenticated_operator(
    lighthouse: Lighthouse,
) -> None:
    incarnation = lighthouse.join("a")
    kill = encode(Kill("train", "a", incarnation))
    lighthouse.wire.inbox.extend([Frame(b"peer", kill), OperatorFrame(b"op", kill, "ann")])
    lighthouse.turn()
    answers = {
        peer: answer.result for peer, answer in lighthouse.wire.sent if isinstance(answer, OperatorAnswer)
    }
    assert answers == {b"peer": OperatorResult.NOT_ALLOWED, b"op": OperatorResult.DONE}
    assert lighthouse.state("a") is MemberState.FAILED


def test_a_response_to_a_disconnected_peer_is_counted_as_dropped(lighthouse: Lighthouse) -> None:
    lighthouse.wire.gone.add(b"peer")
    lighthouse.receives(hello("a"))
    lighthouse.turn()
    assert lighthouse.counter("answers dropped (peer gone, or not reading)") == 1
    assert lighthouse.state("a") is MemberState.ALIVE


# --- effects


def test_a_new_epoch_is_saved_to_disk_before_it_is_sent_to_a_member() -> None:
    """The epoch is the lighthouse's generation number, which it raises if a member reports a higher one."""
    lighthouse = Lighthouse()
    heard: list[list[Message]] = []
    lighthouse.service = Service(
        lighthouse.core,
        lighthouse.wire,
        lambda epoch: heard.append([message for _, message in lighthouse.wire.sent]),
        lighthouse.clock,
    )
    lighthouse.receives(hello("a", epoch=EPOCH + 5))
    lighthouse.turn()
    assert heard == [[]]
    ((_, welcome),) = lighthouse.wire.sent
    assert isinstance(welcome, Welcome)
    assert welcome.epoch == lighthouse.core.epoch > EPOCH + 5


def test_a_member_can_join_even_if_a_full_disk_prevents_saving_the_new_epoch(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The epoch is the lighthouse's generation number. The failure to save it is logged."""

    class FullDisk(Lighthouse):
        def persist(self, epoch: int) -> None:
            raise StateError("/state: no space left")

    lighthouse = FullDisk()
    lighthouse.receives(hello("a", epoch=EPOCH + 5))
    lighthouse.turn()
    assert [type(message) for _, message in lighthouse.wire.sent] == [Welcome]
    assert f"epoch {EPOCH + 6}: /state: no space left" in caplog.text


def test_log_records_of_the_core_include_the_job_id_and_the_replica_id(
    lighthouse: Lighthouse, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    lighthouse.join("a")
    (record,) = [record for record in caplog.records if "joined" in record.getMessage()]
    assert record.levelno == logging.INFO
    assert record.fields == {"job_id": "train", "replica_id": "a"}


def test_the_loop_yields_the_cpu_after_sending_responses_and_before_writing_the_log(
    lighthouse: Lighthouse, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    rests: list[tuple[int, int]] = []
    wait = lighthouse.wire.wait

    def recording_wait(timeout_s: float) -> None:
        if timeout_s == YIELD_S:
            rests.append((len(lighthouse.wire.sent), len(caplog.records)))
        wait(timeout_s)

    lighthouse.wire.wait = recording_wait  # type: ignore[method-assign]
    incarnation = lighthouse.join("a")
    assert rests == [(1, 0)], "the Welcome is sent before the log is written"
    assert "joined" in caplog.text
    lighthouse.receives_heartbeat("a", incarnation)
    lighthouse.turn()
    assert len(rests) == 1, "a turn that sends nothing does not yield"


def test_deferred_log_lines_are_written_at_shutdown(
    lighthouse: Lighthouse, caplog: pytest.LogCaptureFixture
) -> None:
    lighthouse.join("a")
    caplog.clear()
    lighthouse.clock.sleep(SETTINGS.thread_heartbeat_timeout_s + INTERVAL_S)
    lighthouse.core.step(TurnEnded(), lighthouse.clock())
    lighthouse.service.run(stop=lambda: True)
    assert "timed out" in caplog.text


def test_an_exception_in_the_core_is_logged_with_its_traceback_and_does_not_stop_the_loop(
    caplog: pytest.LogCaptureFixture, internal_errors
) -> None:
    class RaisingCore(Core):
        def step(self, event: Event, now: float) -> tuple[Effect, ...]:
            if isinstance(event, MessageReceived) and isinstance(event.message, SnapshotRequest):
                raise AssertionError("no transition from HERE on THERE")
            return super().step(event, now)

    lighthouse = Lighthouse(RaisingCore(OPTIONS, EPOCH, 50.0))
    lighthouse.receives(SnapshotRequest(""), SnapshotRequest(""))
    lighthouse.join("a")
    assert lighthouse.state("a") is MemberState.ALIVE
    assert lighthouse.counter("errors of the lighthouse itself") == 2
    (record,) = [record for record in caplog.records if "Internal error" in record.getMessage()]
    assert record.levelno == logging.ERROR
    assert "no transition from HERE on THERE" in caplog.text
    assert "Traceback" in caplog.text
    assert len(internal_errors()) == 1


def test_the_service_runs_until_its_stop_callback_returns_true(lighthouse: Lighthouse) -> None:
    lighthouse.service.run(stop=lambda: len(lighthouse.wire.waits) == 3)
    assert len(lighthouse.wire.waits) == 3


def test_a_member_receives_a_failure_notice_when_its_peer_loses_the_connection() -> None:
    lighthouse, network = Lighthouse(), MemoryNetwork()
    lighthouse.service = Service(
        lighthouse.core, network.lighthouse(), lighthouse.persist, lighthouse.clock, lighthouse.pause
    )
    members = {name: network.member() for name in "ab"}
    heartbeats: dict[str, bytes] = {}
    for name, member in members.items():
        topic = listener_topic(name.encode() * 8)
        member.listen(29511, [notice_topic("train"), topic])
        member.send(encode(hello(name, topic)))
        lighthouse.turn()
        (welcome,) = map(decode, member.receive(10))
        assert isinstance(welcome, Welcome)
        heartbeats[name] = encode(heartbeat_of(name, welcome.incarnation))
    network.cut(members["a"])
    for _ in range(10):
        members["b"].send(heartbeats["b"])
        lighthouse.turn()
        lighthouse.clock.sleep(INTERVAL_S / 2)
    heard = [decode(frame.partition(b"\0")[2]) for frame in members["b"].notices(100)]
    (notice,) = [notice for batch in heard if isinstance(batch, NoticeBatch) for notice in batch.notices]
    assert (notice.replica_id, notice.cause.kind) == ("a", CauseKind.CONNECTION_LOST)
