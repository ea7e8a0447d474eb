"""The failure thread starts and replaces listeners, keeps them informed, and forwards their messages.

The test holds the other end of each listener's link and controls the clock. Only two tests run the real
thread.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future

import pytest

from procguard.client.membership.link import Link, link_pair
from procguard.client.membership.listener_supervisor import (
    RESPAWN_LAST_S,
    RESPAWN_NEXT_S,
    STABLE_S,
    ListenerKeeper,
)
from procguard.wire.listener_messages import (
    ExcludedFromQuorum,
    IncarnationOver,
    InQuorum,
    Joining,
    LighthouseHeard,
    LinkMessage,
    LogLine,
    PeerNotices,
    Ready,
    Stop,
    UncaughtError,
)
from procguard.wire.messages import Cause, Incarnation, Notice, QuorumClaim, QuorumId, Regroup
from tests.client.fakes import DEADLINE_S, EPOCH, STOPPED, Clock, hello, joined, life, notice

IN_QUORUM = InQuorum(EPOCH, QuorumClaim(QuorumId(EPOCH, 1), (("a", life(1)),)))


class FakeListener:
    """A listener host. The test acts as the listener through ``session``."""

    def __init__(self, pid: int | None) -> None:
        ours, theirs = link_pair()
        self.link, self.session = Link(ours), Link(theirs)
        self.pid = pid
        self.end_fd = os.eventfd(0) if pid else None
        self.is_closed = False

    def close(self) -> None:
        assert not self.is_closed, "sent home twice"
        self.is_closed = True
        self.link.send(Stop())
        self.link.close()

    def ended_with(self) -> str:
        return "exit code 7"

    def heard(self) -> list[LinkMessage] | None:
        return self.session.receive()

    def end(self) -> None:
        self.session.close()

    def die(self) -> None:
        """Simulate a process exit while a forked child of the trainer keeps the link open."""
        assert self.end_fd is not None
        os.eventfd_write(self.end_fd, 1)

    def forget(self) -> None:
        self.link.close()
        self.session.close()
        if self.end_fd is not None:
            os.close(self.end_fd)


class AtOnce:
    """An executor that runs each job immediately in the calling thread."""

    def submit(self, job: Callable[[], None]) -> Future[None]:
        job()
        return Future()

    def close(self, timeout_s: float) -> None:
        pass


class Hearing:
    """An observer that records the notifications meant for the Manager."""

    def __init__(self) -> None:
        self.told: list[object] = []
        self.news = threading.Condition()

    def peers_over(self, epoch: int, notices: tuple[Notice, ...]) -> None:
        self._note((epoch, notices))

    def incarnation_over(self, epoch: int, incarnation: Incarnation, cause: Cause) -> None:
        self._note((epoch, incarnation, cause))

    def excluded(self, quorum_id: QuorumId) -> None:
        self._note(quorum_id)

    def regroup(self, regroup: Regroup) -> None:
        self._note(regroup)

    def _note(self, what: object) -> None:
        with self.news:
            self.told.append(what)
            self.news.notify_all()


class Stage:
    """A ``ListenerKeeper`` that the test steps manually. ``threads`` and ``processes`` list the started listeners."""

    def __init__(self, *, proactive: bool = True) -> None:
        self.clock = Clock()
        self.observer = Hearing()
        self.threads: list[FakeListener] = []
        self.processes: list[FakeListener] = []
        self.failures: list[Exception] = []
        self.keeper = ListenerKeeper(
            self._start_thread,
            self._start_process if proactive else None,
            self.observer,
            AtOnce(),
            self.clock,
        )

    def _start_thread(self) -> FakeListener:
        return self._start(self.threads, None)

    def _start_process(self) -> FakeListener:
        return self._start(self.processes, 1_000 + len(self.processes))

    def _start(self, listeners: list[FakeListener], pid: int | None) -> FakeListener:
        if self.failures:
            raise self.failures.pop()
        listeners.append(FakeListener(pid))
        return listeners[-1]

    def begin(self) -> Stage:
        """Join without running the failure thread. The listener process is started but not ready."""
        self.keeper.joined(joined())
        self.turns(2)  # start and register the listeners
        return self

    def ready(self) -> Stage:
        """Join, and make the listener process report that it is ready."""
        self.begin()
        self.processes[-1].session.send(Ready())
        self.turns(2)
        return self

    def turn(self) -> None:
        self.keeper.call_later(0.0, lambda: None)  # keeps the iteration from blocking
        self.keeper.run_once()

    def turns(self, count: int = 3) -> None:
        for _ in range(count):
            self.turn()


@pytest.fixture
def stage() -> Iterator[Stage]:
    stage = Stage()
    yield stage
    finish(stage)


@pytest.fixture
def threaded() -> Iterator[Stage]:
    """Proactive recovery is off."""
    stage = Stage(proactive=False)
    yield stage
    finish(stage)


def finish(stage: Stage) -> None:
    stage.keeper.close()
    for listener in stage.threads + stage.processes:
        listener.forget()


# --- starting and replacing listeners -----------------------------------------------------------------


def test_a_thread_sends_heartbeats_until_the_process_is_ready(stage: Stage) -> None:
    stage.begin()
    assert (len(stage.threads), len(stage.processes)) == (1, 1)
    assert not stage.threads[0].is_closed
    stage.processes[0].session.send(Ready())
    stage.turns()
    assert stage.threads[0].is_closed
    assert stage.threads[0].heard() == [joined(), Stop()]
    assert (len(stage.threads), len(stage.processes)) == (1, 1)


def test_without_proactive_recovery_no_process_is_ever_started(threaded: Stage) -> None:
    threaded.begin()
    threaded.threads[0].session.send(Ready())
    threaded.turns()
    assert threaded.processes == []
    assert not threaded.threads[0].is_closed
    assert threaded.keeper.listening_pids == []


def test_a_thread_covers_for_an_exited_process_while_another_is_started(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    stage.ready()
    assert stage.keeper.listening_pids == [1_000]
    stage.processes[0].end()
    stage.turn()
    assert (len(stage.threads), len(stage.processes)) == (2, 2)
    assert "listener process exited (exit code 7)" in caplog.text
    assert stage.keeper.listening_pids == [1_001]
    stage.processes[1].session.send(Ready())
    stage.turns()
    assert stage.threads[1].is_closed


def test_a_process_exit_is_detected_although_a_forked_child_holds_its_link(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    stage.ready()
    stage.processes[0].session.send(LogLine(30, "its last words"))
    stage.processes[0].die()
    stage.turns()
    assert (len(stage.threads), len(stage.processes)) == (2, 2)
    assert caplog.text.index("its last words") < caplog.text.index("listener process exited")


def test_a_process_that_sends_no_heartbeats_is_replaced(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    stage.ready()
    stage.keeper.replace_listener()
    stage.turn()
    assert stage.processes[0].is_closed
    assert (len(stage.threads), len(stage.processes)) == (2, 2), "a thread beats meanwhile"
    assert stage.keeper.listening_pids == [1_001]
    assert "listener process (pid 1000) sent no heartbeats" in caplog.text


def test_replace_listener_does_nothing_without_a_listener_process(threaded: Stage) -> None:
    threaded.begin()
    threaded.keeper.replace_listener()
    threaded.turns()
    assert len(threaded.threads) == 1
    assert not threaded.threads[0].is_closed


def test_the_listener_thread_keeps_running_if_the_process_exits_before_it_is_ready(stage: Stage) -> None:
    stage.begin()
    stage.processes[0].end()
    stage.turns()
    assert len(stage.threads) == 1
    assert not stage.threads[0].is_closed


def test_a_listener_thread_that_exits_is_replaced(stage: Stage) -> None:
    stage.begin()
    stage.threads[0].end()
    stage.turns()
    assert len(stage.threads) == 2
    assert len(stage.processes) == 1


def test_the_thread_may_send_and_exit_in_the_iteration_that_closes_it(stage: Stage) -> None:
    """Both links are readable at the same time, and the selector reports them in arbitrary order."""
    stage.begin()
    stage.threads[0].session.send(LogLine(20, "last"))
    stage.threads[0].end()
    stage.processes[0].session.send(Ready())
    stage.turns()
    assert len(stage.threads) <= 2
    assert all(thread.is_closed or thread.heard() is None for thread in stage.threads)
    assert not stage.processes[0].is_closed


def test_a_thread_replaces_a_process_that_exits_right_after_it_is_ready(stage: Stage) -> None:
    stage.begin()
    stage.processes[0].session.send(Ready())
    stage.processes[0].end()
    stage.turns()
    assert len(stage.threads) == 2
    assert not stage.threads[1].is_closed


def test_failing_processes_are_restarted_with_backoff(stage: Stage) -> None:
    stage.begin()
    pauses = []
    for _ in range(8):
        before, count = stage.clock.now, len(stage.processes)
        stage.processes[-1].end()
        stage.turn()
        while len(stage.processes) == count:
            stage.clock.advance(0.5)
            stage.turn()
        pauses.append(stage.clock.now - before)
    assert pauses == [0.0, RESPAWN_NEXT_S, 2.0, 4.0, 8.0, 16.0, RESPAWN_LAST_S, RESPAWN_LAST_S]
    stage.clock.advance(STABLE_S + 1)
    count = len(stage.processes)
    stage.processes[-1].end()
    stage.turns()
    assert len(stage.processes) == count + 1, "it had been stable"


def test_a_failed_listener_start_is_logged_and_retried_with_backoff(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    stage.failures = [OSError("too many processes"), RuntimeError("can't start new thread")]
    stage.keeper.joined(joined())
    stage.turn()
    assert "heartbeat thread could not be started" in caplog.text
    assert "listener process could not be started, retrying: too many processes" in caplog.text
    stage.turn()
    assert (len(stage.threads), len(stage.processes)) == (1, 1), "the first time at once"
    stage.failures = [OSError("again")] * 2
    stage.processes[0].end()
    stage.turns()
    assert len(stage.failures) == 2, "now it waits"


@pytest.mark.parametrize("news", ["ready", "ended", "not started"])
def test_await_listener_returns_once_the_process_is_ready_or_has_failed(
    stage: Stage, news: str, caplog: pytest.LogCaptureFixture
) -> None:
    if news == "not started":
        stage.failures = [OSError("too many processes")] * 2
    stage.begin()
    if news == "ready":
        stage.processes[0].session.send(Ready())
    elif news == "ended":
        stage.processes[0].end()
    stage.turns()
    stage.keeper.await_listener(0.0)
    assert "is not ready" not in caplog.text


def test_await_listener_logs_its_timeout_once(
    stage: Stage, threaded: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    stage.begin()
    threaded.begin().keeper.await_listener(0.0)
    assert "is not ready" not in caplog.text, "there will be none"
    for _ in range(2):
        stage.keeper.await_listener(0.0)
    assert caplog.text.count("listener process is not ready after 0 s") == 1


def test_the_process_starts_during_the_join_and_receives_the_trainers_identity(stage: Stage) -> None:
    joining = Joining(hello())
    stage.keeper.start_listeners(joining)
    assert stage.keeper.listening_pids == [1_000]
    stage.keeper.joined(joined())
    stage.turns()
    assert stage.processes[0].heard() == [joining, joined()]
    assert (len(stage.threads), len(stage.processes)) == (1, 1)


def test_closing_before_the_join_completes_stops_the_process(stage: Stage) -> None:
    stage.keeper.start_listeners(Joining(hello()))
    stage.keeper.close()
    assert stage.processes[0].is_closed


def test_a_listener_that_starts_during_close_is_closed() -> None:
    stage = Stage()

    def start_late() -> FakeListener:
        stage.keeper.close()
        return stage._start_process()

    stage.keeper._process_slot.start = start_late  # type: ignore[union-attr]
    stage.keeper.start_listeners(Joining(hello()))
    assert stage.processes[0].is_closed
    finish(stage)


# --- messages to listeners ----------------------------------------------------------------------------


def test_a_new_listener_receives_the_current_incarnation_and_quorum(stage: Stage) -> None:
    stage.ready()
    stage.keeper.joined(joined(2))
    stage.keeper.in_quorum(IN_QUORUM)
    assert stage.processes[0].heard() == [joined(), joined(2), IN_QUORUM]
    stage.processes[0].end()
    stage.turn()
    assert stage.threads[1].heard() == stage.processes[1].heard() == [joined(2), IN_QUORUM]


def test_a_new_incarnation_clears_the_quorum(stage: Stage) -> None:
    stage.ready()
    stage.keeper.in_quorum(IN_QUORUM)
    stage.keeper.joined(joined(2))
    stage.processes[0].end()
    stage.turn()
    assert stage.threads[1].heard() == [joined(2)]
    stage.keeper.in_quorum(IN_QUORUM)
    assert stage.threads[1].heard() == [IN_QUORUM]


def test_an_unchanged_quorum_is_not_resent(stage: Stage) -> None:
    stage.ready()
    for _ in range(5):
        stage.keeper.in_quorum(IN_QUORUM)
    stage.keeper.send(UncaughtError("end"))
    assert stage.processes[0].heard() == [joined(), IN_QUORUM, UncaughtError("end")]


def test_a_standing_lease_counts_from_the_last_answered_request(stage: Stage) -> None:
    stage.ready()
    assert not stage.keeper.may_go_on(), "it has never been in a quorum"
    stands = IN_QUORUM._replace(quorum=IN_QUORUM.quorum._replace(formation=1, lease_s=10.0))
    stage.keeper.in_quorum(stands, stage.clock.now - 2.0)
    stage.clock.advance(7.0)
    assert stage.keeper.may_go_on()
    stage.processes[0].session.send(LighthouseHeard(stage.clock.now - 4.0))
    stage.turn()
    stage.clock.advance(5.0)
    assert stage.keeper.may_go_on()
    stage.clock.advance(1.0)
    assert not stage.keeper.may_go_on()


def test_a_listener_that_does_not_read_is_replaced(stage: Stage) -> None:
    """A full socket buffer is the only sign that the listener is stopped."""
    stage.ready()
    stage.processes[0].link._end.settimeout(0.01)
    while stage.processes[0].link.send(UncaughtError("x" * 4000)):
        pass
    stage.turn()
    assert (len(stage.threads), len(stage.processes)) == (2, 2)


# --- messages from listeners --------------------------------------------------------------------------


def test_listener_messages_are_forwarded_to_the_manager(
    stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    stage.begin()
    assert stage.keeper.incarnation_over is None
    for message in (
        PeerNotices(EPOCH, (notice("b"), notice("c"))),
        IncarnationOver(EPOCH, life(1), STOPPED),
        ExcludedFromQuorum(QuorumId(EPOCH, 3)),
        LogLine(30, "the lighthouse is silent"),
    ):
        stage.threads[0].session.send(message)
    stage.turns()
    assert stage.observer.told == [
        (EPOCH, (notice("b"), notice("c"))),
        (EPOCH, life(1), STOPPED),
        QuorumId(EPOCH, 3),
    ]
    assert "the lighthouse is silent" in caplog.text
    assert stage.keeper.incarnation_over == IncarnationOver(EPOCH, life(1), STOPPED)


def test_call_later_runs_callbacks_in_deadline_order(stage: Stage) -> None:
    stage.begin()
    called: list[str] = []
    stage.keeper.call_later(0.3, lambda: called.append("late"))
    stage.keeper.call_later(0.1, lambda: called.append("early"))
    stage.turn()
    assert called == []
    stage.clock.advance(0.3)
    stage.turn()
    assert called == ["early", "late"]


# --- the thread itself --------------------------------------------------------------------------------


def test_the_failure_thread_forwards_messages_until_it_is_closed() -> None:
    stage = Stage()
    stage.keeper.start_listeners(Joining(hello()))
    stage.keeper.joined(joined())
    stage.keeper.start()
    stage.threads[0].session.send(PeerNotices(EPOCH, (notice("b"),)))
    with stage.observer.news:
        assert stage.observer.news.wait_for(lambda: stage.observer.told, DEADLINE_S)
    stage.keeper.close()
    assert all(listener.is_closed for listener in stage.threads + stage.processes)
    stage.keeper.call_later(0.0, lambda: None)  # harmless after close
    stage.keeper.send(UncaughtError("nobody hears it"))
    for listener in stage.threads + stage.processes:
        listener.forget()


def test_the_failure_thread_can_call_close_without_a_deadlock() -> None:
    """This happens when an ``on_failure`` callback shuts down the Manager."""
    stage = Stage(proactive=False)
    closed = threading.Event()

    class Closes(Hearing):
        def peers_over(self, epoch: int, notices: tuple[Notice, ...]) -> None:
            stage.keeper.close()
            closed.set()

    stage.keeper._observer = Closes()
    stage.keeper.start_listeners(Joining(hello()))
    stage.keeper.joined(joined())
    stage.keeper.start()
    stage.threads[0].session.send(PeerNotices(EPOCH, (notice("b"),)))
    assert closed.wait(DEADLINE_S)
    stage.keeper.close()
    assert stage.threads[0].is_closed
    stage.threads[0].session.close()
