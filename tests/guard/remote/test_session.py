"""RemoteSession, with which the guard (ProcGuard's process supervisor) tracks one worker on another machine.

An agent on that machine runs the worker, executes the guard's commands, and sends heartbeats that carry the
worker's status and events. The agent is "lost" when its heartbeats time out. The tests use a simulated clock.
"""

from __future__ import annotations

from math import inf
from typing import Any

import pytest

from procguard.errors import Conflict, NotRegistered
from procguard.guard.remote.messages import (
    CommandResult,
    CommandVerb,
    EventKind,
    ExitReport,
    Heartbeat,
    Registration,
    RemoteCommand,
    RemoteEvent,
    WorkerReport,
)
from procguard.guard.remote.session import (
    CommandDone,
    HealthChanged,
    LauncherConnected,
    RemoteSession,
    WorkerFailed,
)
from procguard.process.events import WorkerEnded, WorkerStarted
from procguard.process.exits import Exit, ExitKind, WorkerState
from procguard.process.health.events import HealthStatus

TIMEOUT_S = 10.0
LAUNCHER, OTHER = "a" * 32, "b" * 32
RUNNING = WorkerReport(state=WorkerState.RUNNING, health=HealthStatus.HEALTHY, pid=7, started_at=5.0)
DOWN = WorkerReport(state=WorkerState.STOPPED, health=HealthStatus.STOPPED, stays_down=True)
START = RemoteCommand(number=1, verb=CommandVerb.START)
STOP = RemoteCommand(number=1, verb=CommandVerb.STOP)
SIGNAL = RemoteCommand(number=1, verb=CommandVerb.SIGNAL, signal=10)
TIMEOUT_TEXT = "no heartbeat from its launcher on node7 for 10 s"


def registration(
    worker: WorkerReport = RUNNING, launcher: str = LAUNCHER, next_event: int = 1
) -> Registration:
    return Registration(
        worker_id="w",
        launcher_id=launcher,
        host="node7",
        pid=70,
        command=("train",),
        worker=worker,
        next_event=next_event,
    )


def heartbeat(worker: WorkerReport = RUNNING, launcher: str = LAUNCHER, **fields: Any) -> Heartbeat:
    return Heartbeat(launcher_id=launcher, epoch=1, worker=worker, **fields)


def session(worker: WorkerReport = RUNNING) -> RemoteSession:
    return RemoteSession(registration(worker), TIMEOUT_S, now=0.0)


def test_worker_events_are_emitted_once_and_in_order_even_if_heartbeats_repeat_them() -> None:
    remote = session(DOWN)
    started = RemoteEvent(seq=1, kind=EventKind.STARTED, at=1.0, pid=7)
    ended = RemoteEvent(seq=2, kind=EventKind.ENDED, at=2.0, exit=ExitReport(kind=ExitKind.ERROR, code=3))
    failed = RemoteEvent(seq=3, kind=EventKind.FAILED, at=2.0, text="exit code 3")
    assert remote.heartbeat(heartbeat(DOWN, events=(started,)), 1.0) == (WorkerStarted("w", 7, 1.0),)
    assert remote.heartbeat(heartbeat(DOWN, events=(started, ended, failed)), 2.0) == (
        WorkerEnded("w", Exit(ExitKind.ERROR, 3), 2.0),
        WorkerFailed("w", None, "exit code 3", hung=False, at=2.0),
    )
    assert remote.heartbeat(heartbeat(DOWN, events=(ended, failed)), 3.0) == ()
    assert remote.event_seq == 3


def test_newest_worker_status_is_kept_when_heartbeats_arrive_out_of_order() -> None:
    """Otherwise, a worker that was just stopped would appear to run until the next heartbeat."""
    remote = session(RUNNING.model_copy(update={"number": 4}))
    remote.heartbeat(heartbeat(DOWN.model_copy(update={"number": 6})), 1.0)
    remote.heartbeat(heartbeat(RUNNING.model_copy(update={"number": 5})), 2.0)
    assert remote.status(0.0).state is WorkerState.STOPPED
    # An out-of-order heartbeat still resets the heartbeat timeout.
    assert remote.next_deadline() == 2.0 + TIMEOUT_S
    # A new registration is accepted despite its lower sequence number, as after a reboot of the agent's host.
    remote.register(registration(RUNNING.model_copy(update={"number": 1})), 3.0)
    assert remote.status(0.0).state is WorkerState.RUNNING


def test_worker_that_is_already_running_when_its_agent_registers_gets_exactly_one_start_event() -> None:
    remote = session()
    adopted = WorkerStarted("w", 7, 5.0, adopted=True)
    assert remote.heartbeat(heartbeat(), 1.0) == (adopted,)
    assert remote.heartbeat(heartbeat(), 2.0) == ()


def test_command_is_resent_until_its_result_arrives() -> None:
    remote = session()
    first, _ = remote.command(STOP)
    second, _ = remote.command(START)
    assert [command.number for command in remote.commands_after(0)] == [first, second] == [1, 2]
    assert [command.number for command in remote.commands_after(first)] == [second]
    result = CommandResult(number=first, ok=True)
    assert CommandDone("w", first, True) in remote.heartbeat(heartbeat(results=(result,)), 1.0)
    assert [command.number for command in remote.commands_after(0)] == [second]
    assert remote.heartbeat(heartbeat(results=(result,)), 2.0) == ()


def test_heartbeat_timeout_marks_the_remote_worker_as_failed() -> None:
    remote = session()
    assert remote.time_passed(9.9) == ()
    assert remote.next_deadline() == 10.0
    assert remote.time_passed(10.0) == (
        HealthChanged("w", HealthStatus.UNKNOWN, (TIMEOUT_TEXT,)),
        WorkerFailed("w", 7, TIMEOUT_TEXT, hung=True, at=0.0, launcher_lost=True),
    )
    assert remote.status(0.0).state is WorkerState.UNREACHABLE
    assert remote.time_passed(1000.0) == ()
    assert remote.heartbeat(heartbeat(), 1001.0)[:2] == (
        WorkerStarted("w", 7, 5.0, adopted=True),
        LauncherConnected("w"),
    )
    assert remote.status(0.0).state is WorkerState.RUNNING


def test_worker_is_not_marked_as_failed_while_all_agents_are_unreachable() -> None:
    """If all agents are unreachable, the guard itself may be cut off from the network.

    The worker is marked as failed only if its agent stays silent for a full timeout after another agent
    reconnects.
    """
    remote = session()
    assert [type(effect) for effect in remote.time_passed(10.0, reaches_others=False)] == [HealthChanged]
    assert remote.status(0.0).state is WorkerState.UNREACHABLE
    assert remote.next_deadline() == inf
    remote.isolation_ended(60.0)
    remote.isolation_ended(65.0)
    assert remote.time_passed(69.9) == ()
    assert remote.time_passed(70.0) == (
        WorkerFailed("w", 7, TIMEOUT_TEXT, hung=True, at=0.0, launcher_lost=True),
    )
    remote.isolation_ended(75.0)
    assert remote.next_deadline() == inf

    remote.heartbeat(heartbeat(), 80.0)
    remote.time_passed(90.0, reaches_others=False)
    remote.isolation_ended(100.0)
    remote.heartbeat(heartbeat(), 101.0)
    assert remote.next_deadline() == 111.0


def test_a_stopped_worker_is_not_marked_as_failed_when_its_agent_is_lost() -> None:
    remote = session(DOWN)
    assert [type(effect) for effect in remote.time_passed(10.0)] == [HealthChanged]
    assert remote.status(0.0).state is WorkerState.STOPPED


@pytest.mark.parametrize("state", [WorkerState.FAILED, WorkerState.STOPPED])
def test_stopping_an_exited_worker_of_a_lost_agent_fails_if_the_agent_may_have_restarted_it(
    state: WorkerState,
) -> None:
    """The guard cannot know whether the worker is running, so it reports the worker as unreachable.

    The stop succeeds only if the agent had reported that it would not restart the worker.
    """
    remote = session(WorkerReport(state=state))
    remote.time_passed(10.0)
    assert remote.status(0.0).state is WorkerState.UNREACHABLE
    assert remote.command(STOP)[1] == (CommandDone("w", 1, False, TIMEOUT_TEXT),)

    remote = session(DOWN)
    remote.time_passed(10.0)
    assert remote.command(STOP)[1] == (CommandDone("w", 1, True),)
    remote.command(START)
    assert remote.status(0.0).state is WorkerState.UNREACHABLE


def test_pending_commands_return_a_result_as_soon_as_the_agent_is_lost() -> None:
    """A pending stop command returns failure, and a pending start command returns success.

    Both stay queued until the agent reconnects. A pending command to send a signal fails and is discarded.
    """
    remote = session()
    for command in (SIGNAL, STOP, START):
        remote.command(command)
    done = [effect for effect in remote.time_passed(10.0) if isinstance(effect, CommandDone)]
    assert [(each.number, each.ok) for each in done] == [(1, False), (2, False), (3, True)]
    assert [command.verb for command in remote.commands_after(0)] == [CommandVerb.STOP, CommandVerb.START]
    result = CommandResult(number=2, ok=True)
    assert not any(
        isinstance(effect, CommandDone) for effect in remote.heartbeat(heartbeat(results=(result,)), 20.0)
    )


def test_only_the_latest_stop_command_and_any_start_after_it_stay_queued_for_a_lost_agent() -> None:
    remote = session()
    remote.time_passed(10.0)
    for _ in range(3):
        _, stopped = remote.command(STOP)
        _, started = remote.command(START)
        assert stopped == (CommandDone("w", remote._last_number - 1, False, TIMEOUT_TEXT),)
        assert started == (CommandDone("w", remote._last_number, True),)
    assert remote.command(SIGNAL)[1] == (CommandDone("w", 7, False, TIMEOUT_TEXT),)
    assert [(c.number, c.verb) for c in remote.commands_after(0)] == [
        (5, CommandVerb.STOP),
        (6, CommandVerb.START),
    ]
    remote.command(STOP)
    assert [command.verb for command in remote.commands_after(0)] == [CommandVerb.STOP]


def test_session_restored_after_a_guard_restart_keeps_the_pending_commands_of_a_lost_agent() -> None:
    remote = session()
    remote.time_passed(10.0)
    remote.command(STOP)
    after = RemoteSession(registration(), TIMEOUT_S, 0.0, lost=True, commands=remote.commands_after(0))
    assert after.time_passed(1000.0) == ()
    assert [(command.number, command.verb) for command in after.commands_after(0)] == [(1, CommandVerb.STOP)]
    assert after.command(START)[0] == 2


def test_second_agent_for_the_same_worker_is_rejected_until_the_first_agent_times_out() -> None:
    remote = session()
    with pytest.raises(Conflict, match=r"'w' is in use .* node7 \(pid 70\)"):
        remote.register(registration(launcher=OTHER), 9.9)
    with pytest.raises(NotRegistered):
        remote.heartbeat(heartbeat(launcher=OTHER), 9.9)
    remote.register(registration(launcher=OTHER, next_event=41), 10.0)
    assert remote.event_seq == 40
    with pytest.raises(NotRegistered):
        remote.heartbeat(heartbeat(), 11.0)


def test_reregistration_keeps_pending_commands_and_does_not_repeat_events() -> None:
    remote = session()
    remote.command(STOP)
    started = RemoteEvent(seq=1, kind=EventKind.STARTED, at=1.0, pid=7)
    remote.heartbeat(heartbeat(events=(started,)), 1.0)
    remote.register(registration(next_event=1), 2.0)
    assert remote.heartbeat(heartbeat(events=(started,)), 3.0) == ()
    assert len(remote.commands_after(0)) == 1
