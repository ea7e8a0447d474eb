"""The state machine of the agent that runs one worker on a remote machine, tested with a simulated clock.

The agent sends heartbeats and worker events to the guard (ProcGuard's process supervisor), and executes the
guard's commands. It saves its state to disk, so that it can resume after its own crash. A worker has
"finished" if it exited successfully.
"""

from __future__ import annotations

from typing import Any

import pytest

from procguard.guard.remote.messages import (
    CommandResult,
    CommandVerb,
    EventKind,
    ExitReport,
    HeartbeatAnswer,
    Registered,
    RemoteCommand,
    RemoteEvent,
    WorkerReport,
)
from procguard.guard.remote_agent.core import (
    GUARD_RESTART_TIMEOUT_S,
    SIGNAL_INTERRUPTED_ERROR,
    CommandDone,
    Effect,
    Event,
    GuardAnswered,
    LauncherCore,
    LauncherRecord,
    LauncherStarted,
    Log,
    RegistrationLost,
    Save,
    ShuttingDown,
    SignalWorker,
    StartWorker,
    StopWorker,
    Tick,
)
from procguard.process.exits import ExitKind, StopReason, WorkerState
from procguard.process.restart_policy import RestartPolicy

RUNNING = WorkerReport(state=WorkerState.RUNNING)
TIMEOUT_S = 10.0
NEW = LauncherRecord(launcher_id="0" * 32, wanted=True)


class Harness:
    """A LauncherCore with a virtual clock."""

    def __init__(self, record: LauncherRecord = NEW, *, max_restarts: int = 5) -> None:
        self.policy = RestartPolicy(max_restarts=max_restarts)
        self.now = 100.0
        self.begin(record)

    def begin(self, record: LauncherRecord) -> None:
        """Create a new core from ``record``, which is the only state that survives a SIGKILL."""
        self.saved = record
        self.core = LauncherCore(record, self.policy, lambda: 0.0)

    def step(self, event: Event) -> list[Effect]:
        """Apply the event and return its effects, except Save and Log."""
        effects = self.core.step(event, self.now)
        for effect in effects:
            if isinstance(effect, Save):
                self.saved = effect.record
        assert [effect for effect in effects if isinstance(effect, Save)] in ([], [*effects][:1])
        return [effect for effect in effects if not isinstance(effect, (Save, Log))]

    def register(self, *, epoch: int = 1, recovers: bool = True) -> list[Effect]:
        return self.step(
            Registered(
                epoch=epoch,
                heartbeat_interval_s=TIMEOUT_S / 4,
                heartbeat_timeout_s=TIMEOUT_S,
                recovers=recovers,
                log_ends={},
            )
        )

    def heartbeat(
        self, *commands: RemoteCommand, event_seq: int | None = None, epoch: int = 1
    ) -> list[Effect]:
        """Simulate an answered heartbeat. By default, the answer acknowledges all events."""
        heartbeat = self.core.heartbeat(RUNNING, 0.0)
        assert heartbeat is not None
        seq = self.core.record.next_event - 1 if event_seq is None else event_seq
        answer = HeartbeatAnswer(epoch=epoch, event_seq=seq, commands=commands)
        return self.step(GuardAnswered(heartbeat, answer))

    def advance(self, seconds: float) -> list[Effect]:
        """Advance the clock, with a Tick at each deadline, and return the effects."""
        end = self.now + seconds
        effects = []
        while (due := self.core.next_deadline()) <= end:
            self.now = max(due, self.now)
            effects += self.step(Tick())
        self.now = end
        return effects

    def worker_event(self, kind: EventKind, **fields: Any) -> list[Effect]:
        return self.step(RemoteEvent(seq=1, kind=kind, at=1.0, **fields))


def start(number: int, **fields: Any) -> RemoteCommand:
    return RemoteCommand(number=number, verb=CommandVerb.START, **fields)


def stop(number: int, reason: StopReason = StopReason.OPERATOR) -> RemoteCommand:
    return RemoteCommand(number=number, verb=CommandVerb.STOP, reason=reason)


LOCAL_START = StartWorker(0.0, {}, ())


@pytest.fixture
def harness() -> Harness:
    return Harness()


# --- startup ---


def test_agent_starts_its_worker_without_waiting_for_a_guard(harness: Harness) -> None:
    assert harness.step(LauncherStarted(adopted=False)) == [LOCAL_START]


@pytest.mark.parametrize("saved_state", [{"wanted": False}, {"finished": True}])
def test_restarted_agent_does_not_start_a_worker_that_was_stopped_or_has_finished(
    saved_state: dict[str, bool],
) -> None:
    assert Harness(NEW.model_copy(update=saved_state)).step(LauncherStarted(adopted=False)) == []


def test_agent_does_not_start_its_worker_if_it_finds_the_worker_already_running(harness: Harness) -> None:
    assert harness.step(LauncherStarted(adopted=True)) == []


# --- restarts ---


def test_agent_with_a_connected_guard_restarts_a_failed_worker_only_on_the_guards_command(
    harness: Harness,
) -> None:
    harness.register()
    assert harness.worker_event(EventKind.FAILED, text="killed") == []
    harness.now += TIMEOUT_S - 1
    assert harness.heartbeat(start(1, environment={"A": "b"})) == [StartWorker(0.0, {"A": "b"}, (), 1, 1)]
    assert harness.advance(10 * TIMEOUT_S) == []


def test_agent_restarts_a_failed_worker_itself_if_the_guard_stops_answering_heartbeats(
    harness: Harness,
) -> None:
    harness.register()
    harness.heartbeat(start(1, environment={"A": "b"}, tasks=({"task_id": "t"},)))
    harness.worker_event(EventKind.STARTED, pid=1)
    harness.worker_event(EventKind.FAILED, text="killed")
    assert harness.advance(TIMEOUT_S - 0.1) == []
    assert harness.advance(0.2) == [StartWorker(0.0, {"A": "b"}, ({"task_id": "t"},))]
    assert harness.advance(100.0) == []


@pytest.mark.parametrize("auto_recovery", [True, False])
def test_agent_restarts_its_worker_if_the_guard_stops_it_for_a_recovery_and_then_goes_silent(
    harness: Harness, auto_recovery: bool
) -> None:
    harness.register(recovers=auto_recovery)
    (asked,) = harness.heartbeat(stop(1, StopReason.RECOVERY))
    assert isinstance(asked, StopWorker)
    assert harness.advance(TIMEOUT_S + 1) == [LOCAL_START]


def test_failed_worker_stays_down_if_the_guard_answers_heartbeats_but_never_restarts_it(
    harness: Harness,
) -> None:
    harness.register()
    harness.worker_event(EventKind.FAILED, text="killed")
    for _ in range(int(GUARD_RESTART_TIMEOUT_S)):
        assert harness.advance(1.0) == []
        assert harness.heartbeat() == []
    assert harness.advance(10 * TIMEOUT_S) == []


@pytest.mark.parametrize("guard_condition", ["none", "recovery disabled", "silent"])
def test_agent_restarts_a_failed_worker_with_backoff_if_no_guard_will_restart_it(
    harness: Harness, guard_condition: str
) -> None:
    """The guard was never reached, has automatic recovery disabled, or has stopped responding."""
    if guard_condition != "none":
        harness.register(recovers=guard_condition == "silent")
    if guard_condition == "silent":
        harness.advance(TIMEOUT_S)
    assert harness.worker_event(EventKind.FAILED, text="killed") == [LOCAL_START]
    assert harness.worker_event(EventKind.FAILED, text="killed") == [StartWorker(1.0, {}, ())]
    stop_it, again = harness.worker_event(EventKind.FAILED, text="no heartbeat", hung=True)
    assert stop_it == StopWorker(StopReason.WATCHDOG, "no heartbeat")
    assert again == StartWorker(2.0, {}, ())


def test_worker_restarts_from_before_an_agent_crash_still_count_toward_the_restart_limit() -> None:
    harness = Harness(max_restarts=2)
    assert harness.worker_event(EventKind.FAILED)
    harness.begin(harness.saved)
    assert harness.worker_event(EventKind.FAILED)
    assert harness.worker_event(EventKind.FAILED) == []


def test_failed_worker_is_not_restarted_after_a_stop_command_or_while_the_agent_shuts_down(
    harness: Harness,
) -> None:
    harness.register()
    harness.heartbeat(stop(1))
    assert harness.worker_event(EventKind.FAILED, text="killed") == []
    assert harness.advance(10 * TIMEOUT_S) == []
    other = Harness()
    other.step(ShuttingDown())
    assert other.worker_event(EventKind.FAILED, text="killed") == []


def test_restarted_agent_ignores_a_second_report_of_the_exit_of_a_finished_worker(harness):
    harness.worker_event(EventKind.ENDED, exit=ExitReport(kind=ExitKind.CLEAN, code=0))
    harness.begin(harness.saved)
    assert harness.worker_event(EventKind.FAILED, text="exited with unknown status") == []
    assert harness.worker_event(EventKind.ENDED, exit=ExitReport(kind=ExitKind.UNKNOWN)) == []
    assert harness.step(LauncherStarted(adopted=False)) == []
    assert harness.saved.finished and not harness.core.events
    harness.register()
    harness.heartbeat(RemoteCommand(number=1, verb=CommandVerb.START))
    harness.worker_event(EventKind.FAILED, text="could not be started")
    assert [each.text for each in harness.core.events] == ["could not be started"]


def test_finished_worker_runs_again_after_a_graceful_agent_restart(harness: Harness) -> None:
    clean = ExitReport(kind=ExitKind.CLEAN, code=0)
    assert harness.worker_event(EventKind.ENDED, exit=clean) == []
    assert harness.saved.finished
    harness.step(ShuttingDown())
    harness.begin(harness.saved)
    assert harness.step(LauncherStarted(adopted=False)) == [LOCAL_START]


# --- commands ---


def test_duplicate_command_is_executed_once(harness: Harness) -> None:
    harness.register()
    early = harness.core.heartbeat(RUNNING, 1.0)
    assert early is not None
    assert len(harness.heartbeat(stop(1), start(2))) == 2
    assert harness.heartbeat(stop(1), start(2)) == []
    late = HeartbeatAnswer(epoch=1, event_seq=0, commands=(stop(1),))
    assert harness.step(GuardAnswered(early, late)) == []
    heartbeat = harness.core.heartbeat(RUNNING, 0.0)
    assert heartbeat is not None and heartbeat.received == 2


def test_command_that_was_received_but_not_completed_before_an_agent_crash_runs_once_afterward(
    harness: Harness,
) -> None:
    harness.register()
    harness.heartbeat(stop(1, StopReason.RECOVERY), start(2))
    harness.step(CommandDone(1, 1, True))
    harness.begin(harness.saved)
    assert harness.step(LauncherStarted(adopted=False)) == [StartWorker(0.0, {}, (), 1, 2)]
    harness.register()
    assert harness.heartbeat(stop(1, StopReason.RECOVERY), start(2)) == []


def test_unacknowledged_command_result_is_resent_after_an_agent_crash(harness: Harness) -> None:
    harness.register()
    harness.heartbeat(start(1))
    harness.step(CommandDone(1, 1, False, "no such program"))
    harness.begin(harness.saved)
    harness.step(LauncherStarted(adopted=True))
    harness.register()
    heartbeat = harness.core.heartbeat(RUNNING, 0.0)
    assert heartbeat is not None
    assert heartbeat.results == (CommandResult(number=1, ok=False, error="no such program"),)
    harness.heartbeat()
    assert not harness.core.has_unconfirmed


def test_signal_command_interrupted_by_an_agent_crash_is_reported_as_failed_and_not_repeated(
    harness: Harness,
) -> None:
    harness.register()
    kill = RemoteCommand(number=1, verb=CommandVerb.SIGNAL, signal=9)
    assert harness.heartbeat(kill) == [SignalWorker(9, 1, 1)]
    harness.begin(harness.saved)
    assert harness.step(LauncherStarted(adopted=True)) == []
    assert harness.saved.results == (CommandResult(number=1, ok=False, error=SIGNAL_INTERRUPTED_ERROR),)


def test_agent_accepts_commands_numbered_from_1_again_after_the_guard_restarts(harness: Harness) -> None:
    """The agent also discards the results of the previous guard's commands."""
    harness.register()
    harness.heartbeat(start(1), start(2))
    harness.step(CommandDone(1, 1, True))
    harness.step(RegistrationLost(1))
    assert harness.core.heartbeat(RUNNING, 0.0) is None
    harness.register(epoch=2)
    harness.step(CommandDone(1, 2, True))
    assert not harness.core.has_unconfirmed, "results for the previous guard must be dropped"
    harness.step(RegistrationLost(1))
    assert harness.core.guard is not None, "a late rejection by the previous guard must be ignored"
    (done,) = harness.heartbeat(stop(1), epoch=2)
    assert isinstance(done, StopWorker)


# --- events ---


def test_agent_keeps_each_worker_event_for_resending_until_the_guard_acknowledges_it(
    harness: Harness,
) -> None:
    """Event sequence numbers also keep increasing after the agent restarts."""
    harness.register()
    for pid in (1, 2, 3):
        harness.worker_event(EventKind.STARTED, pid=pid)
    harness.heartbeat(event_seq=2)
    assert [event.seq for event in harness.core.events] == [3]
    harness.heartbeat(event_seq=1)  # An older acknowledgment that arrives late has no effect.
    assert [event.seq for event in harness.core.events] == [3]
    assert harness.core.next_event == 3
    harness.begin(harness.saved)
    assert harness.core.next_event == 4
    harness.worker_event(EventKind.STARTED, pid=4)
    assert harness.core.next_event == 4
