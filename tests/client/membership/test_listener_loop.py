"""The listener's event loop, with a fake lighthouse connection and a virtual clock.

A listener is the process or thread that sends a trainer's heartbeats and receives failure notifications. Its
link is its socket to the trainer. Its watcher detects the exit of the trainer process. The listener then
sends the lighthouse an exit report, or a Leave message if the exit was clean.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence

import pytest

from procguard.client.group.service import GroupService
from procguard.client.membership.link import Link, link_pair
from procguard.client.membership.listener_loop import EXIT_CONFIRMATION_TIMEOUT_S, YIELD_CPU_S, ListenerLoop
from procguard.client.membership.session import Session, SessionState, TrainerStatus
from procguard.wire import codec
from procguard.wire.listener_messages import LinkMessage, PeerNotices, Ready, StopListener, UncaughtError
from procguard.wire.messages import (
    Ack,
    Cause,
    CauseKind,
    Heartbeat,
    Hello,
    Leave,
    NoticeBatch,
    Obituary,
    Phase,
    notice_topic,
)
from procguard.wire.protocol import KIND_OF
from tests.client.fakes import (
    EPOCH,
    JOB,
    KILLED,
    TOKEN,
    Clock,
    FakeTransport,
    joined,
    no_server,
    notice,
    welcome,
)


class FakeWatch:
    """A process watcher that reports the status and exit cause that the test sets."""

    def __init__(self) -> None:
        self._read, self._write = os.pipe()
        self.trainer = TrainerStatus(Phase.COMPUTE, 1, 3)
        self.cause: Cause | None = None
        self.polls = 0

    def fds(self) -> Sequence[int]:
        return (self._read,)

    def poll(self) -> tuple[TrainerStatus, Cause | None]:
        self.polls += 1
        return self.trainer, self.cause

    def close(self) -> None:
        os.close(self._read)
        os.close(self._write)


class Harness:
    """A listener loop in virtual time. The test holds the trainer's end of the link."""

    def __init__(self, watch: FakeWatch | None) -> None:
        local, remote = link_pair()
        self.trainer, self._inner = Link(local), Link(remote)
        self.clock = Clock()
        self.wire = FakeTransport(self.clock, codec.decode, codec.encode)
        self.session = Session(threaded=False, topic=b"\0own topic")
        self.watch = watch
        self.pauses: list[int] = []
        """The number of exit reports sent before each pause of the loop."""
        self.loop = ListenerLoop(
            self.session, self.wire, self._inner, watch, GroupService(no_server), self.clock, self.pause
        )

    def pause(self, seconds: float) -> None:
        assert seconds == YIELD_CPU_S
        self.pauses.append(len(self.sent(Obituary)))

    def send_from_trainer(self, *messages: LinkMessage) -> None:
        for message in messages:
            self.trainer.send(message)
        self.run_once("link")

    def run_once(self, *ready: str) -> None:
        """Run one loop iteration in which these descriptors are readable."""
        fds = {"link": self._inner.fileno()}
        if self.watch:
            fds["watch"] = self.watch.fds()[0]
        self.wire.ready = [fds[name] for name in ready]
        self.loop.run_once()

    def received(self) -> list[LinkMessage] | None:
        return self.trainer.receive()

    def sent(self, kind: type) -> list[object]:
        return [message for message in self.wire.sent if type(message) is kind]

    def registered(self) -> Harness:
        self.send_from_trainer(joined())
        self.wire.deliver(welcome())
        self.run_once()
        assert self.received() == [Ready()]
        return self

    def close(self) -> None:
        self.trainer.close()
        self._inner.close()


@pytest.fixture
def watch() -> Iterator[FakeWatch]:
    watch = FakeWatch()
    yield watch
    watch.close()


@pytest.fixture
def harness(watch: FakeWatch) -> Iterator[Harness]:
    harness = Harness(watch)
    yield harness
    harness.close()


@pytest.fixture
def without_watcher() -> Iterator[Harness]:
    """Yield a loop without a process watcher, so that only the link reveals the trainer's exit."""
    harness = Harness(None)
    yield harness
    harness.close()


def test_after_the_trainer_joins_one_iteration_subscribes_registers_and_sends_a_heartbeat(
    harness: Harness,
) -> None:
    harness.send_from_trainer(joined())
    assert harness.wire.listening == (29511, (notice_topic(JOB), b"\0own topic"))
    assert len(harness.sent(Hello)) == 1
    (beat,) = harness.sent(Heartbeat)
    assert isinstance(beat, Heartbeat)
    assert (beat.phase, beat.progress, beat.step) == (Phase.COMPUTE, 1, 3)


def test_an_idle_loop_wakes_up_once_per_heartbeat_interval_to_send_a_heartbeat(harness: Harness) -> None:
    harness.registered()
    for _ in range(10):
        harness.run_once()
    assert len(harness.sent(Heartbeat)) == 11
    assert round(harness.clock.now - 100.0, 3) == 1.0


def test_failure_notifications_reach_the_trainer_whether_broadcast_or_sent_directly(harness: Harness) -> None:
    harness.registered()
    harness.wire.published.append(notice_topic(JOB) + codec.encode(NoticeBatch(EPOCH, 1, (notice("b"),))))
    harness.run_once()
    assert harness.received() == [PeerNotices(EPOCH, (notice("b"),))]
    harness.wire.deliver(NoticeBatch(EPOCH, 2, (notice("c"),)))
    harness.run_once()
    assert harness.received() == [PeerNotices(EPOCH, (notice("c"),))]


def test_undecodable_frames_from_the_lighthouse_are_logged_and_dropped(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.registered()
    harness.wire.incoming.append(b"garbage")
    harness.wire.published.append(notice_topic(JOB) + b"garbage")
    harness.run_once()
    assert caplog.text.count("A frame from the lighthouse was dropped") == 2
    assert harness.session.state is SessionState.ACTIVE


def test_the_loop_reconnects_after_two_seconds_without_a_message_from_the_lighthouse(
    harness: Harness,
) -> None:
    harness.registered()
    while not harness.wire.reconnects and harness.clock.now < 110.0:
        harness.run_once()
    assert round(harness.clock.now - 100.0, 3) == 2.0


# --- trainer exit -------------------------------------------------------------------------------------


def test_the_watcher_is_polled_when_its_file_descriptor_is_readable_and_at_each_heartbeat(
    harness: Harness, watch: FakeWatch
) -> None:
    harness.registered()
    polls = watch.polls
    harness.run_once("watch")
    assert watch.polls > polls
    assert harness.sent(Obituary) == [], "a wakeup without an exit is not reported"
    polls = watch.polls
    harness.run_once()
    assert watch.polls == polls + 1


def test_a_trainer_crash_is_reported_in_the_iteration_that_detects_it_and_stops_heartbeats(
    harness: Harness, watch: FakeWatch
) -> None:
    harness.registered()
    watch.cause = KILLED
    harness.run_once("watch")
    (obituary,) = harness.sent(Obituary)
    assert isinstance(obituary, Obituary)
    assert obituary.cause == KILLED
    assert harness.pauses == [1], "the loop yields the CPU only after sending the report"
    beats = len(harness.sent(Heartbeat))
    harness.run_once()
    assert len(harness.sent(Heartbeat)) == beats
    harness.wire.deliver(Ack(KIND_OF[Obituary], TOKEN))
    harness.loop.run()
    assert harness.session.state is SessionState.DONE


def test_the_exit_report_includes_an_uncaught_exception_that_arrives_together_with_the_exit(
    harness: Harness, watch: FakeWatch
) -> None:
    harness.registered()
    harness.trainer.send(UncaughtError("ValueError: bad"))
    harness.trainer.close()
    watch.cause = KILLED
    harness.run_once("watch", "link")
    (obituary,) = harness.sent(Obituary)
    assert isinstance(obituary, Obituary)
    assert obituary.cause.text == "ValueError: bad"


def test_a_trainer_exit_is_not_reported_if_a_command_to_stop_the_listener_arrives_with_it(
    harness: Harness, watch: FakeWatch
) -> None:
    harness.registered()
    harness.trainer.send(StopListener())
    watch.cause = Cause(CauseKind.PROCESS_EXIT, exit_code=0)
    harness.run_once("watch", "link")
    assert harness.session.state is SessionState.DONE
    assert harness.sent(Leave) == []
    assert harness.sent(Obituary) == []


def test_a_clean_trainer_exit_noticed_through_the_closed_link_sends_a_leave_with_the_last_step(
    harness: Harness, watch: FakeWatch
) -> None:
    harness.registered()
    harness.trainer.close()
    watch.cause = Cause(CauseKind.PROCESS_EXIT, exit_code=0)
    watch.trainer = TrainerStatus(Phase.COMPUTE, 2, 9)
    harness.run_once("link")
    (leave,) = harness.sent(Leave)
    assert isinstance(leave, Leave)
    assert leave.step == 9


def test_a_trainer_crash_detected_shortly_after_the_link_closes_is_still_reported(
    harness: Harness, watch: FakeWatch
) -> None:
    harness.registered()
    harness.trainer.close()
    harness.run_once("link")
    assert harness.sent(Obituary) == []
    watch.cause = KILLED
    harness.run_once("watch")
    harness.wire.deliver(Ack(KIND_OF[Obituary], TOKEN))
    harness.loop.run()
    assert len(harness.sent(Obituary)) == 1


def test_the_loop_exits_without_a_report_if_a_live_trainer_closes_the_link(harness: Harness) -> None:
    harness.registered()
    harness.trainer.close()
    harness.run_once("link")
    ended_at = harness.clock.now
    harness.loop.run()
    assert harness.clock.now - ended_at >= EXIT_CONFIRMATION_TIMEOUT_S
    assert harness.sent(Obituary) == []


def test_without_a_watcher_a_closed_link_is_reported_as_a_trainer_exit(without_watcher: Harness) -> None:
    without_watcher.registered()
    (beat,) = without_watcher.sent(Heartbeat)
    assert isinstance(beat, Heartbeat)
    assert beat.phase is Phase.STARTING, "the phase is unknown without a watcher"
    without_watcher.trainer.close()
    without_watcher.run_once("link")
    (obituary,) = without_watcher.sent(Obituary)
    assert isinstance(obituary, Obituary)
    assert obituary.cause == Cause(CauseKind.PROCESS_EXIT)


def test_a_failed_send_to_the_trainer_does_not_count_as_an_exit(harness: Harness) -> None:
    harness.registered()
    harness.trainer.close()
    harness.wire.deliver(NoticeBatch(EPOCH, 1, (notice("b"),)))
    harness.run_once()
    assert harness.session.state is SessionState.ACTIVE
    harness.run_once("link")
    harness.loop.run()
    assert harness.sent(Obituary) == [], "the trainer is alive and has replaced this listener"
