"""The remote agent's core in virtual time: restarts, and reliable delivery of commands and events."""

from __future__ import annotations

from typing import Any

import pytest

from procguard.launcher.core import (
    GUARD_DECIDES_S,
    INTERRUPTED,
    Begun,
    CommandDone,
    Effect,
    Ending,
    Event,
    GuardAnswered,
    GuardForgot,
    GuardRegistered,
    Happened,
    LauncherCore,
    LauncherRecord,
    Save,
    Say,
    Signal,
    Start,
    Stop,
    Tick,
)
from procguard.process.exits import ExitKind, StopReason, WorkerState
from procguard.process.remote_messages import (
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
from procguard.process.restart_policy import RestartPolicy

RUNNING = WorkerReport(state=WorkerState.RUNNING)
TIMEOUT_S = 10.0
NEW = LauncherRecord(launcher_id="0" * 32, wanted=True)


class Stage:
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
        """Apply the event and return its effects, except Save and Say."""
        effects = self.core.step(event, self.now)
        for effect in effects:
            if isinstance(effect, Save):
                self.saved = effect.record
        assert [effect for effect in effects if isinstance(effect, Save)] in ([], [*effects][:1])
        return [effect for effect in effects if not isinstance(effect, (Save, Say))]

    def register(self, *, epoch: int = 1, recovers: bool = True) -> list[Effect]:
        return self.step(
            GuardRegistered(
                Registered(
                    epoch=epoch,
                    heartbeat_interval_s=TIMEOUT_S / 4,
                    heartbeat_timeout_s=TIMEOUT_S,
                    recovers=recovers,
                    log_ends={},
                )
            )
        )

    def beat(self, *commands: RemoteCommand, event_seq: int | None = None, epoch: int = 1) -> list[Effect]:
        """Simulate an answered heartbeat. By default, the answer acknowledges all events."""
        heartbeat = self.core.heartbeat(RUNNING, 0.0)
        assert heartbeat is not None
        seq = self.core.record.next_event - 1 if event_seq is None else event_seq
        answer = HeartbeatAnswer(epoch=epoch, event_seq=seq, commands=commands)
        return self.step(GuardAnswered(heartbeat, answer))

    def pass_time(self, seconds: float) -> list[Effect]:
        """Advance the clock, with a Tick at each deadline, and return the effects."""
        end = self.now + seconds
        effects = []
        while (due := self.core.next_deadline()) <= end:
            self.now = max(due, self.now)
            effects += self.step(Tick())
        self.now = end
        return effects

    def happens(self, kind: EventKind, **fields: Any) -> list[Effect]:
        return self.step(Happened(RemoteEvent(seq=1, kind=kind, at=1.0, **fields)))


def start(number: int, **fields: Any) -> RemoteCommand:
    return RemoteCommand(number=number, verb=CommandVerb.START, **fields)


def stop(number: int, reason: StopReason = StopReason.OPERATOR) -> RemoteCommand:
    return RemoteCommand(number=number, verb=CommandVerb.STOP, reason=reason)


OWN_START = Start(0.0, {}, ())


@pytest.fixture
def stage() -> Stage:
    return Stage()


# --- startup ---


def test_worker_starts_without_waiting_for_a_guard(stage: Stage) -> None:
    assert stage.step(Begun(lives=False)) == [OWN_START]


@pytest.mark.parametrize("changes", [{"wanted": False}, {"finished": True}])
def test_stopped_or_finished_worker_is_not_started(changes: dict[str, bool]) -> None:
    assert Stage(NEW.model_copy(update=changes)).step(Begun(lives=False)) == []


def test_running_worker_is_not_started_twice(stage: Stage) -> None:
    assert stage.step(Begun(lives=True)) == []


# --- restarts ---


def test_connected_guard_decides_about_restarts(stage: Stage) -> None:
    stage.register()
    assert stage.happens(EventKind.FAILED, text="killed") == []
    stage.now += TIMEOUT_S - 1
    assert stage.beat(start(1, environment={"A": "b"})) == [Start(0.0, {"A": "b"}, (), 1, 1)]
    assert stage.pass_time(10 * TIMEOUT_S) == []


def test_agent_restarts_a_failed_worker_after_the_guard_times_out(stage: Stage) -> None:
    stage.register()
    stage.beat(start(1, environment={"A": "b"}, tasks=({"task_id": "t"},)))
    stage.happens(EventKind.STARTED, pid=1)
    stage.happens(EventKind.FAILED, text="killed")
    assert stage.pass_time(TIMEOUT_S - 0.1) == []
    assert stage.pass_time(0.2) == [Start(0.0, {"A": "b"}, ({"task_id": "t"},))]
    assert stage.pass_time(100.0) == []


@pytest.mark.parametrize("recovers", [True, False])
def test_agent_restarts_the_worker_if_the_guard_dies_during_a_recovery(stage: Stage, recovers: bool) -> None:
    stage.register(recovers=recovers)
    (asked,) = stage.beat(stop(1, StopReason.RECOVERY))
    assert isinstance(asked, Stop)
    assert stage.pass_time(TIMEOUT_S + 1) == [OWN_START]


def test_worker_stays_down_if_the_connected_guard_does_not_restart_it(stage: Stage) -> None:
    stage.register()
    stage.happens(EventKind.FAILED, text="killed")
    for _ in range(int(GUARD_DECIDES_S)):
        assert stage.pass_time(1.0) == []
        assert stage.beat() == []
    assert stage.pass_time(10 * TIMEOUT_S) == []


@pytest.mark.parametrize("guard", ["none", "recovers nobody", "silent"])
def test_agent_restarts_the_worker_if_no_guard_recovers_it(stage: Stage, guard: str) -> None:
    if guard != "none":
        stage.register(recovers=guard == "silent")
    if guard == "silent":
        stage.pass_time(TIMEOUT_S)
    assert stage.happens(EventKind.FAILED, text="killed") == [OWN_START]
    assert stage.happens(EventKind.FAILED, text="killed") == [Start(1.0, {}, ())]
    stop_it, again = stage.happens(EventKind.FAILED, text="no heartbeat", hung=True)
    assert stop_it == Stop(StopReason.WATCHDOG, "no heartbeat")
    assert again == Start(2.0, {}, ())


def test_restart_limit_survives_an_agent_restart() -> None:
    stage = Stage(max_restarts=2)
    assert stage.happens(EventKind.FAILED)
    stage.begin(stage.saved)
    assert stage.happens(EventKind.FAILED)
    assert stage.happens(EventKind.FAILED) == []


def test_worker_is_not_restarted_after_a_stop_or_during_shutdown(stage: Stage) -> None:
    stage.register()
    stage.beat(stop(1))
    assert stage.happens(EventKind.FAILED, text="killed") == []
    assert stage.pass_time(10 * TIMEOUT_S) == []
    other = Stage()
    other.step(Ending())
    assert other.happens(EventKind.FAILED, text="killed") == []


def test_finished_worker_runs_again_after_a_graceful_agent_restart(stage: Stage) -> None:
    clean = ExitReport(kind=ExitKind.CLEAN, code=0)
    assert stage.happens(EventKind.ENDED, exit=clean) == []
    assert stage.saved.finished
    stage.step(Ending())
    stage.begin(stage.saved)
    assert stage.step(Begun(lives=False)) == [OWN_START]


# --- commands ---


def test_duplicate_command_is_executed_once(stage: Stage) -> None:
    stage.register()
    early = stage.core.heartbeat(RUNNING, 1.0)
    assert early is not None
    assert len(stage.beat(stop(1), start(2))) == 2
    assert stage.beat(stop(1), start(2)) == []
    late = HeartbeatAnswer(epoch=1, event_seq=0, commands=(stop(1),))
    assert stage.step(GuardAnswered(early, late)) == []
    heartbeat = stage.core.heartbeat(RUNNING, 0.0)
    assert heartbeat is not None and heartbeat.received == 2


def test_pending_command_is_executed_after_an_agent_crash(stage: Stage) -> None:
    stage.register()
    stage.beat(stop(1, StopReason.RECOVERY), start(2))
    stage.step(CommandDone(1, 1, True))
    stage.begin(stage.saved)
    assert stage.step(Begun(lives=False)) == [Start(0.0, {}, (), 1, 2)]
    stage.register()
    assert stage.beat(stop(1, StopReason.RECOVERY), start(2)) == []


def test_unconfirmed_result_is_sent_after_an_agent_crash(stage: Stage) -> None:
    stage.register()
    stage.beat(start(1))
    stage.step(CommandDone(1, 1, False, "no such program"))
    stage.begin(stage.saved)
    stage.step(Begun(lives=True))
    stage.register()
    heartbeat = stage.core.heartbeat(RUNNING, 0.0)
    assert heartbeat is not None
    assert heartbeat.results == (CommandResult(number=1, ok=False, error="no such program"),)
    stage.beat()
    assert not stage.core.has_news


def test_a_signal_is_never_sent_twice(stage: Stage) -> None:
    stage.register()
    kill = RemoteCommand(number=1, verb=CommandVerb.SIGNAL, signal=9)
    assert stage.beat(kill) == [Signal(9, 1, 1)]
    stage.begin(stage.saved)
    assert stage.step(Begun(lives=True)) == []
    assert stage.saved.results == (CommandResult(number=1, ok=False, error=INTERRUPTED),)


def test_new_guard_restarts_the_command_numbering(stage: Stage) -> None:
    stage.register()
    stage.beat(start(1), start(2))
    stage.step(CommandDone(1, 1, True))
    stage.step(GuardForgot(1))
    assert stage.core.heartbeat(RUNNING, 0.0) is None
    stage.register(epoch=2)
    stage.step(CommandDone(1, 2, True))
    assert not stage.core.has_news, "answers to commands of a guard that is gone"
    stage.step(GuardForgot(1))
    assert stage.core.guard is not None, "a late refusal of the guard before"
    (done,) = stage.beat(stop(1), epoch=2)
    assert isinstance(done, Stop)


# --- events ---


def test_events_are_resent_until_acknowledged_and_numbered_across_restarts(stage: Stage) -> None:
    stage.register()
    for pid in (1, 2, 3):
        stage.happens(EventKind.STARTED, pid=pid)
    stage.beat(event_seq=2)
    assert [event.seq for event in stage.core.events] == [3]
    stage.beat(event_seq=1)  # An answer that arrives out of order.
    assert [event.seq for event in stage.core.events] == [3]
    assert stage.core.next_event == 3
    stage.begin(stage.saved)
    assert stage.core.next_event == 4
    stage.happens(EventKind.STARTED, pid=4)
    assert stage.core.next_event == 4
