"""The order of inputs and the effects of the listener loop, in virtual time."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence

import pytest

from procguard.client.group.service import GroupService
from procguard.client.membership.link import Link, link_pair
from procguard.client.membership.listener_loop import PROOF_WAIT_S, REST_S, ListenerLoop
from procguard.client.membership.session import Session, SessionState, TrainerStatus
from procguard.wire import codec
from procguard.wire.listener_messages import LinkMessage, PeerNotices, Ready, Stop, UncaughtError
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
from tests.client.fakes import EPOCH, JOB, KILLED, TOKEN, Clock, FakeWire, joined, no_server, notice, welcome


class FakeWatch:
    """A process watcher that reports the status and exit cause that the test sets."""

    def __init__(self) -> None:
        self._read, self.bell = os.pipe()
        self.trainer = TrainerStatus(Phase.COMPUTE, 1, 3)
        self.cause: Cause | None = None
        self.looks = 0

    def fds(self) -> Sequence[int]:
        return (self._read,)

    def look(self) -> tuple[TrainerStatus, Cause | None]:
        self.looks += 1
        return self.trainer, self.cause

    def close(self) -> None:
        os.close(self._read)
        os.close(self.bell)


class Stage:
    """A listener loop in virtual time. The test holds the trainer's end of the link."""

    def __init__(self, watch: FakeWatch | None) -> None:
        ours, theirs = link_pair()
        self.trainer, self._inner = Link(ours), Link(theirs)
        self.clock = Clock()
        self.wire = FakeWire(self.clock, codec.decode, codec.encode)
        self.session = Session(threaded=False, topic=b"\0own topic")
        self.watch = watch
        self.pauses: list[int] = []
        """The number of exit reports sent before each pause of the loop."""
        self.loop = ListenerLoop(
            self.session, self.wire, self._inner, watch, GroupService(no_server), self.clock, self.pause
        )

    def pause(self, seconds: float) -> None:
        assert seconds == REST_S
        self.pauses.append(len(self.sent(Obituary)))

    def say(self, *messages: LinkMessage) -> None:
        for message in messages:
            self.trainer.send(message)
        self.turn("link")

    def turn(self, *ready: str) -> None:
        """Run one loop iteration in which these descriptors are readable."""
        fds = {"link": self._inner.fileno()}
        if self.watch:
            fds["watch"] = self.watch.fds()[0]
        self.wire.ready = [fds[name] for name in ready]
        self.loop.run_once()

    def heard(self) -> list[LinkMessage] | None:
        return self.trainer.receive()

    def sent(self, kind: type) -> list[object]:
        return [message for message in self.wire.sent if type(message) is kind]

    def beating(self) -> Stage:
        self.say(joined())
        self.wire.deliver(welcome())
        self.turn()
        assert self.heard() == [Ready()]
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
def stage(watch: FakeWatch) -> Iterator[Stage]:
    stage = Stage(watch)
    yield stage
    stage.close()


@pytest.fixture
def blind() -> Iterator[Stage]:
    """Yield a loop without a process watcher, so that only the link reveals the trainer's exit."""
    stage = Stage(None)
    yield stage
    stage.close()


def test_joining_subscribes_and_sends_hello_and_a_heartbeat_in_one_iteration(stage: Stage) -> None:
    stage.say(joined())
    assert stage.wire.listening == (29511, (notice_topic(JOB), b"\0own topic"))
    assert len(stage.sent(Hello)) == 1
    (beat,) = stage.sent(Heartbeat)
    assert isinstance(beat, Heartbeat)
    assert (beat.phase, beat.progress, beat.step) == (Phase.COMPUTE, 1, 3)


def test_the_loop_wakes_at_the_sessions_deadlines(stage: Stage) -> None:
    stage.beating()
    for _ in range(10):
        stage.turn()
    assert len(stage.sent(Heartbeat)) == 11
    assert round(stage.clock.now - 100.0, 3) == 1.0


def test_broadcast_and_direct_failure_notifications_reach_the_trainer(stage: Stage) -> None:
    stage.beating()
    stage.wire.published.append(notice_topic(JOB) + codec.encode(NoticeBatch(EPOCH, 1, (notice("b"),))))
    stage.turn()
    assert stage.heard() == [PeerNotices(EPOCH, (notice("b"),))]
    stage.wire.deliver(NoticeBatch(EPOCH, 2, (notice("c"),)))
    stage.turn()
    assert stage.heard() == [PeerNotices(EPOCH, (notice("c"),))]


def test_an_undecodable_frame_is_dropped(stage: Stage, caplog: pytest.LogCaptureFixture) -> None:
    stage.beating()
    stage.wire.incoming.append(b"garbage")
    stage.wire.published.append(notice_topic(JOB) + b"garbage")
    stage.turn()
    assert caplog.text.count("A frame from the lighthouse was dropped") == 2
    assert stage.session.state is SessionState.BEATING


def test_the_loop_reconnects_to_a_silent_lighthouse(stage: Stage) -> None:
    stage.beating()
    while not stage.wire.reconnects:
        stage.turn()
    assert round(stage.clock.now - 100.0, 3) == 2.0


# --- trainer exit -------------------------------------------------------------------------------------


def test_the_watcher_is_polled_when_readable_and_at_each_heartbeat(stage: Stage, watch: FakeWatch) -> None:
    stage.beating()
    looks = watch.looks
    stage.turn("watch")
    assert watch.looks > looks
    assert stage.sent(Obituary) == [], "it rang, but there was no death"
    looks = watch.looks
    stage.turn()
    assert watch.looks == looks + 1


def test_an_exit_is_reported_in_the_iteration_that_detects_it(stage: Stage, watch: FakeWatch) -> None:
    stage.beating()
    watch.cause = KILLED
    stage.turn("watch")
    (obituary,) = stage.sent(Obituary)
    assert isinstance(obituary, Obituary)
    assert obituary.cause == KILLED
    assert stage.pauses == [1], "after telling, it leaves the CPU to the survivors"
    beats = len(stage.sent(Heartbeat))
    stage.turn()
    assert len(stage.sent(Heartbeat)) == beats
    stage.wire.deliver(Ack(KIND_OF[Obituary], TOKEN))
    stage.loop.run()
    assert stage.session.state is SessionState.DONE


def test_an_uncaught_error_is_read_before_a_simultaneous_exit(stage: Stage, watch: FakeWatch) -> None:
    stage.beating()
    stage.trainer.send(UncaughtError("ValueError: bad"))
    stage.trainer.close()
    watch.cause = KILLED
    stage.turn("watch", "link")
    (obituary,) = stage.sent(Obituary)
    assert isinstance(obituary, Obituary)
    assert obituary.cause.text == "ValueError: bad"


def test_a_stop_message_takes_precedence_over_a_simultaneous_exit(stage: Stage, watch: FakeWatch) -> None:
    stage.beating()
    stage.trainer.send(Stop())
    watch.cause = Cause(CauseKind.PROCESS_EXIT, exit_code=0)
    stage.turn("watch", "link")
    assert stage.session.state is SessionState.DONE
    assert stage.sent(Leave) == []
    assert stage.sent(Obituary) == []


def test_a_closed_link_triggers_a_check_for_the_trainers_exit(stage: Stage, watch: FakeWatch) -> None:
    stage.beating()
    stage.trainer.close()
    watch.cause = Cause(CauseKind.PROCESS_EXIT, exit_code=0)
    watch.trainer = TrainerStatus(Phase.COMPUTE, 2, 9)
    stage.turn("link")
    (leave,) = stage.sent(Leave)
    assert isinstance(leave, Leave)
    assert leave.step == 9


def test_the_loop_waits_briefly_for_the_exit_status_after_the_link_closes(
    stage: Stage, watch: FakeWatch
) -> None:
    stage.beating()
    stage.trainer.close()
    stage.turn("link")
    assert stage.sent(Obituary) == []
    watch.cause = KILLED
    stage.turn("watch")
    stage.wire.deliver(Ack(KIND_OF[Obituary], TOKEN))
    stage.loop.run()
    assert len(stage.sent(Obituary)) == 1


def test_the_loop_exits_without_a_report_if_a_live_trainer_closes_the_link(stage: Stage) -> None:
    stage.beating()
    stage.trainer.close()
    stage.turn("link")
    ended_at = stage.clock.now
    stage.loop.run()
    assert stage.clock.now - ended_at >= PROOF_WAIT_S
    assert stage.sent(Obituary) == []


def test_without_a_watcher_a_closed_link_counts_as_an_exit(blind: Stage) -> None:
    blind.beating()
    (beat,) = blind.sent(Heartbeat)
    assert isinstance(beat, Heartbeat)
    assert beat.phase is Phase.STARTING, "nobody sees what it does"
    blind.trainer.close()
    blind.turn("link")
    (obituary,) = blind.sent(Obituary)
    assert isinstance(obituary, Obituary)
    assert obituary.cause == Cause(CauseKind.PROCESS_EXIT)


def test_a_failed_send_to_the_trainer_does_not_count_as_an_exit(stage: Stage) -> None:
    stage.beating()
    stage.trainer.close()
    stage.wire.deliver(NoticeBatch(EPOCH, 1, (notice("b"),)))
    stage.turn()
    assert stage.session.state is SessionState.BEATING
    stage.turn("link")
    stage.loop.run()
    assert stage.sent(Obituary) == [], "the trainer lives: it has a better listener by now"
