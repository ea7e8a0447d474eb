"""``ListenerSupervisor`` starts and replaces a trainer's listeners and exchanges messages with them.

A listener sends a trainer's heartbeats and receives failure notifications. It normally runs as a process, and
as a thread while no listener process is ready. Its link is its socket to the trainer. An incarnation is one
registration of a replica with the lighthouse. The tests use fake listeners and a virtual clock.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future

import pytest

from procguard.client.membership.link import Link, link_pair
from procguard.client.membership.listener_supervisor import (
    RESPAWN_BACKOFF_MAX_S,
    RESPAWN_BACKOFF_MIN_S,
    STABLE_S,
    ListenerSupervisor,
)
from procguard.system.kernel_calls import eventfd, eventfd_write
from procguard.wire.listener_messages import (
    ExcludedFromQuorum,
    IncarnationEnded,
    InQuorum,
    Joining,
    LinkMessage,
    LogLine,
    NotificationsUpToDate,
    PeerNotices,
    Ready,
    StopListener,
    UncaughtError,
)
from procguard.wire.messages import Cause, Incarnation, Notice, QuorumClaim, QuorumId, Regroup
from tests.client.fakes import EPOCH, STOPPED, Clock, hello, incarnation_id, joined, notice
from tests.harness.waiting import DEADLINE_S

IN_QUORUM = InQuorum(EPOCH, QuorumClaim(QuorumId(EPOCH, 1), (("a", incarnation_id(1)),)))


class FakeListener:
    """A fake listener process or thread. The test acts as the listener through ``session``."""

    def __init__(self, pid: int | None) -> None:
        local, remote = link_pair()
        self.link, self.session = Link(local), Link(remote)
        self.pid = pid
        self.pidfd = eventfd(0) if pid else None
        self.is_closed = False

    def close(self) -> None:
        assert not self.is_closed, "the listener was closed twice"
        self.is_closed = True
        self.link.send(StopListener())
        self.link.close()

    def describe_exit(self) -> str:
        return "exit code 7"

    def received(self) -> list[LinkMessage] | None:
        return self.session.receive()

    def end(self) -> None:
        self.session.close()

    def die(self) -> None:
        """Simulate a process exit while a forked child of the trainer keeps the link open."""
        assert self.pidfd is not None
        eventfd_write(self.pidfd, 1)

    def release(self) -> None:
        self.link.close()
        self.session.close()
        if self.pidfd is not None:
            os.close(self.pidfd)


class InlineExecutor:
    """An executor that runs each job immediately in the calling thread."""

    def submit(self, job: Callable[[], None]) -> Future[None]:
        job()
        return Future()

    def close(self, timeout_s: float) -> None:
        pass


class RecordingObserver:
    """An observer that records the notifications meant for the Manager."""

    def __init__(self) -> None:
        self.events: list[object] = []
        self.changed = threading.Condition()

    def on_peers_failed(self, epoch: int, notices: tuple[Notice, ...]) -> None:
        self._note((epoch, notices))

    def on_evicted(self, epoch: int, incarnation: Incarnation, cause: Cause) -> None:
        self._note((epoch, incarnation, cause))

    def excluded(self, quorum_id: QuorumId) -> None:
        self._note(quorum_id)

    def on_quorum_invalidated(self, regroup: Regroup) -> None:
        self._note(regroup)

    def _note(self, what: object) -> None:
        with self.changed:
            self.events.append(what)
            self.changed.notify_all()


class Harness:
    """Steps a ``ListenerSupervisor`` manually. ``threads`` and ``processes`` list the started listeners."""

    def __init__(self, *, proactive: bool = True) -> None:
        self.clock = Clock()
        self.observer = RecordingObserver()
        self.threads: list[FakeListener] = []
        self.processes: list[FakeListener] = []
        self.failures: list[Exception] = []
        self.supervisor = ListenerSupervisor(
            self._start_thread,
            self._start_process if proactive else None,
            self.observer,
            InlineExecutor(),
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

    def begin(self) -> Harness:
        """Join without starting the supervisor's thread. The listener process is started but not ready."""
        self.supervisor.joined(joined())
        self.steps(2)  # start and register the listeners
        return self

    def ready(self) -> Harness:
        """Join, and make the listener process report that it is ready."""
        self.begin()
        self.processes[-1].session.send(Ready())
        self.steps(2)
        return self

    def step(self) -> None:
        self.supervisor.call_later(0.0, lambda: None)  # keeps the iteration from blocking
        self.supervisor.run_once()

    def steps(self, count: int = 3) -> None:
        for _ in range(count):
            self.step()


@pytest.fixture
def harness() -> Iterator[Harness]:
    harness = Harness()
    yield harness
    finish(harness)


@pytest.fixture
def thread_only_harness() -> Iterator[Harness]:
    """Yield a harness with proactive recovery off, so that only a listener thread runs."""
    harness = Harness(proactive=False)
    yield harness
    finish(harness)


def finish(harness: Harness) -> None:
    harness.supervisor.close()
    for listener in harness.threads + harness.processes:
        listener.release()


# --- starting and replacing listeners -----------------------------------------------------------------


def test_the_listener_thread_runs_until_the_listener_process_is_ready_and_is_then_stopped(
    harness: Harness,
) -> None:
    harness.begin()
    assert (len(harness.threads), len(harness.processes)) == (1, 1)
    assert not harness.threads[0].is_closed
    harness.processes[0].session.send(Ready())
    harness.steps()
    assert harness.threads[0].is_closed
    assert harness.threads[0].received() == [joined(), StopListener()]
    assert (len(harness.threads), len(harness.processes)) == (1, 1)


def test_only_a_listener_thread_runs_if_listener_processes_are_disabled(thread_only_harness: Harness) -> None:
    thread_only_harness.begin()
    thread_only_harness.threads[0].session.send(Ready())
    thread_only_harness.steps()
    assert thread_only_harness.processes == []
    assert not thread_only_harness.threads[0].is_closed
    assert thread_only_harness.supervisor.listening_pids == []


def test_a_listener_thread_runs_while_an_exited_listener_process_is_replaced(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.ready()
    assert harness.supervisor.listening_pids == [1_000]
    harness.processes[0].end()
    harness.step()
    assert (len(harness.threads), len(harness.processes)) == (2, 2)
    assert "listener process exited (exit code 7)" in caplog.text
    assert harness.supervisor.listening_pids == [1_001]
    harness.processes[1].session.send(Ready())
    harness.steps()
    assert harness.threads[1].is_closed


def test_an_exited_listener_process_is_replaced_even_if_a_forked_child_keeps_its_link_open(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.ready()
    harness.processes[0].session.send(LogLine(30, "final log line"))
    harness.processes[0].die()
    harness.steps()
    assert (len(harness.threads), len(harness.processes)) == (2, 2)
    assert caplog.text.index("final log line") < caplog.text.index("listener process exited")


def test_replace_listener_restarts_the_listener_process_and_logs_that_it_sent_no_heartbeats(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.ready()
    harness.supervisor.replace_listener()
    harness.step()
    assert harness.processes[0].is_closed
    assert (len(harness.threads), len(harness.processes)) == (2, 2), "a thread sends heartbeats meanwhile"
    assert harness.supervisor.listening_pids == [1_001]
    assert "listener process (pid 1000) sent no heartbeats" in caplog.text


def test_replace_listener_does_nothing_without_a_listener_process(thread_only_harness: Harness) -> None:
    thread_only_harness.begin()
    thread_only_harness.supervisor.replace_listener()
    thread_only_harness.steps()
    assert len(thread_only_harness.threads) == 1
    assert not thread_only_harness.threads[0].is_closed


def test_the_listener_thread_keeps_running_if_the_process_exits_before_it_is_ready(harness: Harness) -> None:
    harness.begin()
    harness.processes[0].end()
    harness.steps()
    assert len(harness.threads) == 1
    assert not harness.threads[0].is_closed


def test_a_listener_thread_that_exits_is_replaced(harness: Harness) -> None:
    harness.begin()
    harness.threads[0].end()
    harness.steps()
    assert len(harness.threads) == 2
    assert len(harness.processes) == 1


def test_the_listener_process_stays_in_use_if_the_thread_exits_just_as_the_process_becomes_ready(
    harness: Harness,
) -> None:
    """The supervisor may see the two events in either order, and must leave no listener thread running."""
    harness.begin()
    harness.threads[0].session.send(LogLine(20, "last"))
    harness.threads[0].end()
    harness.processes[0].session.send(Ready())
    harness.steps()
    assert len(harness.threads) <= 2
    assert all(thread.is_closed or thread.received() is None for thread in harness.threads)
    assert not harness.processes[0].is_closed


def test_a_new_listener_thread_starts_if_the_listener_process_exits_right_after_it_is_ready(
    harness: Harness,
) -> None:
    harness.begin()
    harness.processes[0].session.send(Ready())
    harness.processes[0].end()
    harness.steps()
    assert len(harness.threads) == 2
    assert not harness.threads[1].is_closed


def test_a_listener_process_that_keeps_exiting_is_restarted_with_capped_exponential_backoff(
    harness: Harness,
) -> None:
    harness.begin()
    pauses = []
    for _ in range(8):
        before, count = harness.clock.now, len(harness.processes)
        harness.processes[-1].end()
        harness.step()
        while len(harness.processes) == count:
            assert harness.clock.now - before <= RESPAWN_BACKOFF_MAX_S
            harness.clock.advance(0.5)
            harness.step()
        pauses.append(harness.clock.now - before)
    assert pauses == [
        0.0,
        RESPAWN_BACKOFF_MIN_S,
        2.0,
        4.0,
        8.0,
        16.0,
        RESPAWN_BACKOFF_MAX_S,
        RESPAWN_BACKOFF_MAX_S,
    ]
    harness.clock.advance(STABLE_S + 1)
    count = len(harness.processes)
    harness.processes[-1].end()
    harness.steps()
    assert len(harness.processes) == count + 1, "a stable listener is restarted without a delay"


def test_a_failed_listener_start_is_logged_and_retried_with_backoff(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.failures = [OSError("too many processes"), RuntimeError("can't start new thread")]
    harness.supervisor.joined(joined())
    harness.step()
    assert "heartbeat thread could not be started" in caplog.text
    assert "listener process could not be started, retrying: too many processes" in caplog.text
    harness.step()
    assert (len(harness.threads), len(harness.processes)) == (1, 1), "the first retry is immediate"
    harness.failures = [OSError("again")] * 2
    harness.processes[0].end()
    harness.steps()
    assert len(harness.failures) == 2, "the second retry is delayed"


@pytest.mark.parametrize("outcome", ["ready", "ended", "not started"])
def test_await_listener_returns_once_the_process_is_ready_or_has_failed(
    harness: Harness, outcome: str, caplog: pytest.LogCaptureFixture
) -> None:
    if outcome == "not started":
        harness.failures = [OSError("too many processes")] * 2
    harness.begin()
    if outcome == "ready":
        harness.processes[0].session.send(Ready())
    elif outcome == "ended":
        harness.processes[0].end()
    harness.steps()
    harness.supervisor.await_listener(0.0)
    assert "is not ready" not in caplog.text


def test_await_listener_warns_only_once_if_the_listener_process_is_not_ready_in_time(
    harness: Harness, thread_only_harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.begin()
    thread_only_harness.begin().supervisor.await_listener(0.0)
    assert "is not ready" not in caplog.text, "no process is expected without proactive recovery"
    for _ in range(2):
        harness.supervisor.await_listener(0.0)
    assert caplog.text.count("listener process is not ready after 0 s") == 1


def test_the_listener_process_starts_before_the_join_completes_and_receives_the_join_messages(
    harness: Harness,
) -> None:
    joining = Joining(hello())
    harness.supervisor.start_listeners(joining)
    assert harness.supervisor.listening_pids == [1_000]
    harness.supervisor.joined(joined())
    harness.steps()
    assert harness.processes[0].received() == [joining, joined()]
    assert (len(harness.threads), len(harness.processes)) == (1, 1)


def test_closing_the_supervisor_before_the_join_completes_stops_the_listener_process(
    harness: Harness,
) -> None:
    harness.supervisor.start_listeners(Joining(hello()))
    harness.supervisor.close()
    assert harness.processes[0].is_closed


def test_a_listener_process_that_starts_while_the_supervisor_is_closing_is_stopped() -> None:
    harness = Harness()

    def start_late() -> FakeListener:
        harness.supervisor.close()
        return harness._start_process()

    harness.supervisor._process_slot.start = start_late  # type: ignore[union-attr]
    harness.supervisor.start_listeners(Joining(hello()))
    assert harness.processes[0].is_closed
    finish(harness)


# --- messages to listeners ----------------------------------------------------------------------------


def test_a_replacement_listener_receives_the_current_incarnation_and_quorum(harness: Harness) -> None:
    harness.ready()
    harness.supervisor.joined(joined(2))
    harness.supervisor.in_quorum(IN_QUORUM)
    assert harness.processes[0].received() == [joined(), joined(2), IN_QUORUM]
    harness.processes[0].end()
    harness.step()
    assert harness.threads[1].received() == harness.processes[1].received() == [joined(2), IN_QUORUM]


def test_the_stored_quorum_is_cleared_when_the_replica_rejoins_as_a_new_incarnation(harness: Harness) -> None:
    harness.ready()
    harness.supervisor.in_quorum(IN_QUORUM)
    harness.supervisor.joined(joined(2))
    harness.processes[0].end()
    harness.step()
    assert harness.threads[1].received() == [joined(2)]
    harness.supervisor.in_quorum(IN_QUORUM)
    assert harness.threads[1].received() == [IN_QUORUM]


def test_an_unchanged_quorum_is_sent_to_the_listener_only_once(harness: Harness) -> None:
    harness.ready()
    for _ in range(5):
        harness.supervisor.in_quorum(IN_QUORUM)
    harness.supervisor.send(UncaughtError("end"))
    assert harness.processes[0].received() == [joined(), IN_QUORUM, UncaughtError("end")]


def test_the_quorum_lease_expires_a_fixed_time_after_the_last_answered_request_was_sent(
    harness: Harness,
) -> None:
    """The lease is the period in which a replica may reuse its quorum without contacting the lighthouse."""
    harness.ready()
    assert not harness.supervisor.is_lease_valid(), "there is no lease before the first quorum"
    stands = IN_QUORUM._replace(quorum=IN_QUORUM.quorum._replace(formation=1, lease_s=10.0))
    harness.supervisor.in_quorum(stands, harness.clock.now - 2.0)
    harness.clock.advance(7.0)
    assert harness.supervisor.is_lease_valid()
    harness.processes[0].session.send(NotificationsUpToDate(harness.clock.now - 4.0))
    harness.step()
    harness.clock.advance(5.0)
    assert harness.supervisor.is_lease_valid()
    harness.clock.advance(1.0)
    assert not harness.supervisor.is_lease_valid()


def test_a_listener_process_is_replaced_when_a_send_to_it_times_out(harness: Harness) -> None:
    """The listener has stopped reading from its link, so the socket buffer fills up."""
    harness.ready()
    harness.processes[0].link._end.settimeout(0.01)
    assert not all(harness.processes[0].link.send(UncaughtError("x" * 4000)) for _ in range(100_000))
    harness.step()
    assert (len(harness.threads), len(harness.processes)) == (2, 2)


# --- messages from listeners --------------------------------------------------------------------------


def test_failure_notifications_and_log_lines_from_a_listener_reach_the_observer_and_the_logger(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    """The observer is the callback object for peer failures, evictions, and exclusion from a quorum."""
    harness.begin()
    assert harness.supervisor.incarnation_end is None
    for message in (
        PeerNotices(EPOCH, (notice("b"), notice("c"))),
        IncarnationEnded(EPOCH, incarnation_id(1), STOPPED),
        ExcludedFromQuorum(QuorumId(EPOCH, 3)),
        LogLine(30, "the lighthouse is silent"),
    ):
        harness.threads[0].session.send(message)
    harness.steps()
    assert harness.observer.events == [
        (EPOCH, (notice("b"), notice("c"))),
        (EPOCH, incarnation_id(1), STOPPED),
        QuorumId(EPOCH, 3),
    ]
    assert "the lighthouse is silent" in caplog.text
    assert harness.supervisor.incarnation_end == IncarnationEnded(EPOCH, incarnation_id(1), STOPPED)


def test_call_later_runs_callbacks_in_deadline_order(harness: Harness) -> None:
    harness.begin()
    called: list[str] = []
    harness.supervisor.call_later(0.3, lambda: called.append("late"))
    harness.supervisor.call_later(0.1, lambda: called.append("early"))
    harness.step()
    assert called == []
    harness.clock.advance(0.3)
    harness.step()
    assert called == ["early", "late"]


# --- the supervisor's background thread ---------------------------------------------------------------


def test_the_supervisors_thread_forwards_failure_notifications_and_close_stops_all_listeners() -> None:
    harness = Harness()
    harness.supervisor.start_listeners(Joining(hello()))
    harness.supervisor.joined(joined())
    harness.supervisor.start()
    harness.threads[0].session.send(PeerNotices(EPOCH, (notice("b"),)))
    with harness.observer.changed:
        assert harness.observer.changed.wait_for(lambda: harness.observer.events, DEADLINE_S)
    harness.supervisor.close()
    assert all(listener.is_closed for listener in harness.threads + harness.processes)
    harness.supervisor.call_later(0.0, lambda: None)  # calls on a closed supervisor must not raise
    harness.supervisor.send(UncaughtError("sent after close"))
    for listener in harness.threads + harness.processes:
        listener.release()


def test_closing_the_supervisor_from_its_own_background_thread_does_not_deadlock() -> None:
    """This happens when an ``on_failure`` callback shuts down the Manager."""
    harness = Harness(proactive=False)
    closed = threading.Event()

    class ClosingObserver(RecordingObserver):
        def on_peers_failed(self, epoch: int, notices: tuple[Notice, ...]) -> None:
            harness.supervisor.close()
            closed.set()

    harness.supervisor._observer = ClosingObserver()
    harness.supervisor.start_listeners(Joining(hello()))
    harness.supervisor.joined(joined())
    harness.supervisor.start()
    harness.threads[0].session.send(PeerNotices(EPOCH, (notice("b"),)))
    assert closed.wait(DEADLINE_S)
    harness.supervisor.close()
    assert harness.threads[0].is_closed
    harness.threads[0].session.close()
