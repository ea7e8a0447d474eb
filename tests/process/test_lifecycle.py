"""The state machine that starts and stops one worker process, tested with simulated events and time.

Orphans are the descendants of a worker that are still running after its main process has exited. A process is
unkillable if it keeps running after SIGKILL.
"""

from __future__ import annotations

import random
from math import inf

import pytest

from procguard.process.exits import Exit, ExitKind, Stop, StopReason, WorkerState
from procguard.process.lifecycle import (
    KILL_WAIT_S,
    CleanUp,
    CommandDone,
    Effect,
    EndOrphans,
    Event,
    KillProcessGroup,
    Lifecycle,
    MainProcessExited,
    OrphansFound,
    PublishExit,
    PublishStarted,
    PublishUnkillable,
    SendStopSignal,
    Spawn,
    Spawned,
    SpawnFailed,
    Stage,
    StartRequested,
    StopRequested,
    Tick,
)

STOP_TIMEOUT_S = 10.0
OPERATOR = Stop(StopReason.OPERATOR)
SIGKILLED, SIGTERMED = 9, 15


class Harness:
    """A Lifecycle with a virtual clock. ``step`` and ``advance`` return the effects."""

    def __init__(self) -> None:
        self.lifecycle = Lifecycle(STOP_TIMEOUT_S)
        self.now = 100.0

    def step(self, event: Event) -> list[Effect]:
        return list(self.lifecycle.step(event, self.now))

    def advance(self, seconds: float) -> list[Effect]:
        self.now += seconds
        return self.step(Tick())

    def running(self) -> Harness:
        self.step(StartRequested(1))
        self.step(Spawned())
        assert self.state is WorkerState.RUNNING
        return self

    @property
    def state(self) -> WorkerState:
        return self.lifecycle.state


def test_worker_that_starts_and_exits_cleanly_is_finished() -> None:
    harness = Harness()
    assert harness.state is WorkerState.STOPPED
    assert harness.step(StartRequested(1)) == [Spawn()]
    assert harness.state is WorkerState.STARTING
    assert harness.step(Spawned()) == [PublishStarted(), CommandDone(1, True)]
    assert harness.step(MainProcessExited(0)) == [
        PublishExit(Exit(ExitKind.CLEAN, 0, text="exit code 0")),
        EndOrphans(kill=True),
    ]
    assert harness.state is WorkerState.FINISHED
    assert harness.step(OrphansFound(0)) == [CleanUp()]
    assert harness.lifecycle.next_deadline() == inf


def test_spawn_failure_is_returned_to_the_caller() -> None:
    harness = Harness()
    harness.step(StartRequested(1))
    assert harness.step(SpawnFailed("no such file")) == [CommandDone(1, False, "no such file")]
    assert harness.state is WorkerState.FAILED


def test_a_spawn_failure_after_a_delayed_start_is_published_as_an_error_exit() -> None:
    harness = Harness()
    assert harness.step(StartRequested(1, delay_s=2.0)) == [CommandDone(1, True)]
    assert harness.state is WorkerState.WAITING
    assert harness.advance(1.9) == []
    assert harness.advance(0.2) == [Spawn()]
    (published,) = harness.step(SpawnFailed("no such file"))
    assert isinstance(published, PublishExit)
    assert published.exit.kind is ExitKind.ERROR


def test_starting_a_running_worker_succeeds_immediately() -> None:
    assert Harness().running().step(StartRequested(2)) == [CommandDone(2, True)]


def test_stopping_a_stopped_worker_succeeds_immediately() -> None:
    assert Harness().step(StopRequested(1, OPERATOR)) == [CommandDone(1, True)]


def test_a_stop_signals_the_main_process_and_completes_once_no_process_is_left() -> None:
    harness = Harness().running()
    assert harness.step(StopRequested(2, OPERATOR)) == [SendStopSignal()]
    assert harness.state is WorkerState.STOPPING
    exited, end_orphans = harness.step(MainProcessExited(SIGTERMED))
    assert isinstance(exited, PublishExit)
    assert exited.exit.kind is ExitKind.OPERATOR
    assert end_orphans == EndOrphans(kill=False)
    assert harness.state is WorkerState.STOPPING
    assert harness.step(OrphansFound(0)) == [CleanUp(), CommandDone(2, True)]
    assert harness.state is WorkerState.STOPPED


def test_worker_that_ignores_the_stop_signal_is_killed_after_the_stop_timeout() -> None:
    harness = Harness().running()
    harness.step(StopRequested(2, OPERATOR))
    assert harness.advance(STOP_TIMEOUT_S - 0.1) == []
    assert harness.advance(0.1) == [KillProcessGroup()]
    exited, end_orphans = harness.step(MainProcessExited(SIGKILLED))
    assert end_orphans == EndOrphans(kill=True)
    assert isinstance(exited, PublishExit)
    killed = "stopped by operator: killed because it did not exit within 10 s (stop_timeout)"
    assert (exited.exit.kind, exited.exit.text) == (ExitKind.OPERATOR, killed)


def test_the_exit_text_of_a_hung_worker_names_both_the_hang_and_the_kill_after_the_timeout() -> None:
    harness = Harness().running()
    harness.step(StopRequested(2, Stop(StopReason.WATCHDOG, "no heartbeat for 10 s")))
    harness.advance(STOP_TIMEOUT_S)
    harness.step(MainProcessExited(SIGKILLED))
    last = harness.lifecycle.last_exit
    assert last is not None
    assert last.text.startswith("hung: no heartbeat for 10 s; killed because it did not exit within 10 s")


def test_orphans_are_killed_when_the_workers_original_stop_timeout_expires() -> None:
    harness = Harness().running()
    harness.step(StopRequested(2, OPERATOR))
    harness.advance(4.0)
    harness.step(MainProcessExited(0))
    assert harness.step(OrphansFound(2)) == []
    assert harness.advance(STOP_TIMEOUT_S - 4.1) == []
    assert harness.advance(0.1) == [EndOrphans(kill=True)]
    assert harness.step(OrphansFound(0)) == [CleanUp(), CommandDone(2, True)]


def test_forced_stop_kills_immediately() -> None:
    harness = Harness().running()
    assert harness.step(StopRequested(2, OPERATOR, force=True)) == [KillProcessGroup()]


def test_forced_stop_kills_a_worker_that_is_already_stopping_gracefully() -> None:
    harness = Harness().running()
    harness.step(StopRequested(2, OPERATOR))
    assert harness.step(StopRequested(3, OPERATOR, force=True)) == [KillProcessGroup()]
    harness.step(MainProcessExited(SIGKILLED))
    assert harness.step(OrphansFound(0)) == [CleanUp(), CommandDone(2, True), CommandDone(3, True)]


def test_forced_stop_kills_a_stopping_worker_immediately_even_if_a_start_request_is_queued() -> None:
    """The queued start then spawns a new process, which the forced stop kills too."""
    harness = Harness().running()
    harness.step(StopRequested(2, OPERATOR))
    harness.step(StartRequested(3))
    assert harness.step(StopRequested(4, OPERATOR, force=True)) == [KillProcessGroup()]
    harness.step(MainProcessExited(SIGKILLED))
    assert harness.step(OrphansFound(0)) == [CleanUp(), CommandDone(2, True), Spawn()]
    assert harness.step(Spawned()) == [PublishStarted(), CommandDone(3, True), KillProcessGroup()]


def test_forced_stop_kills_orphans_immediately() -> None:
    harness = Harness().running()
    harness.step(StopRequested(2, OPERATOR))
    harness.step(MainProcessExited(0))
    harness.step(OrphansFound(1))
    assert harness.step(StopRequested(3, OPERATOR, force=True)) == [EndOrphans(kill=True)]


def test_start_after_a_crash_waits_until_orphans_are_killed() -> None:
    harness = Harness().running()
    assert harness.step(MainProcessExited(SIGKILLED))[1] == EndOrphans(kill=True)
    assert harness.state is WorkerState.FAILED
    assert harness.step(OrphansFound(1)) == []
    assert harness.step(StartRequested(2)) == []
    assert harness.step(OrphansFound(0)) == [CleanUp(), Spawn()]


def test_stop_after_a_crash_waits_for_orphans_and_keeps_the_exit_reason() -> None:
    harness = Harness().running()
    harness.step(MainProcessExited(SIGKILLED))
    assert harness.step(StopRequested(2, OPERATOR)) == []
    assert harness.step(OrphansFound(0)) == [CleanUp(), CommandDone(2, True)]
    assert harness.lifecycle.last_exit == Exit(ExitKind.SIGNAL, signal="SIGKILL", text="killed by SIGKILL")
    assert harness.state is WorkerState.FAILED


def test_stop_cancels_a_delayed_start() -> None:
    harness = Harness()
    harness.step(StartRequested(1, delay_s=5.0))
    assert harness.step(StopRequested(2, OPERATOR)) == [CommandDone(2, True)]
    assert harness.advance(10.0) == []
    assert harness.state is WorkerState.STOPPED


def test_immediate_start_replaces_a_delayed_start() -> None:
    harness = Harness()
    harness.step(StartRequested(1, delay_s=5.0))
    assert harness.step(StartRequested(2)) == [Spawn()]
    harness.step(Spawned())
    assert harness.advance(10.0) == []


def test_a_stop_requested_during_a_start_is_deferred_until_the_process_has_spawned() -> None:
    harness = Harness()
    harness.step(StartRequested(1))
    assert harness.step(StopRequested(2, OPERATOR)) == []
    assert harness.step(Spawned()) == [PublishStarted(), CommandDone(1, True), SendStopSignal()]


def test_unkillable_worker_is_reported_and_requests_fail_until_it_exits() -> None:
    harness = Harness().running()
    harness.step(StopRequested(2, OPERATOR, force=True))
    assert harness.advance(KILL_WAIT_S) == [PublishUnkillable(), CommandDone(2, False)]
    assert harness.state is WorkerState.UNKILLABLE
    assert harness.lifecycle.last_exit is not None
    assert harness.lifecycle.last_exit.kind is ExitKind.UNKILLABLE
    assert harness.step(StartRequested(3)) == [CommandDone(3, False)]
    assert harness.step(StopRequested(4, OPERATOR)) == [CommandDone(4, False), KillProcessGroup()]
    assert isinstance(harness.step(MainProcessExited(SIGKILLED))[0], PublishExit)
    assert harness.step(OrphansFound(0)) == [CleanUp()]
    assert harness.state is WorkerState.STOPPED


def test_start_and_stop_requests_fail_while_an_orphan_is_unkillable() -> None:
    harness = Harness().running()
    harness.step(MainProcessExited(0))
    harness.step(OrphansFound(1))
    harness.step(StartRequested(2))
    assert harness.advance(KILL_WAIT_S) == [PublishUnkillable(), CommandDone(2, False)]
    assert harness.step(StopRequested(3, OPERATOR)) == [CommandDone(3, False), EndOrphans(kill=True)]
    assert harness.step(OrphansFound(0)) == [CleanUp()]
    assert harness.state is WorkerState.FINISHED


def test_a_process_adopted_from_a_previous_supervisor_is_running_without_a_start_request() -> None:
    harness = Harness()
    assert harness.step(Spawned()) == [PublishStarted()]
    assert harness.state is WorkerState.RUNNING


def test_worker_gets_the_full_time_to_exit_after_sigkill_even_if_the_signal_was_sent_late() -> None:
    harness = Harness().running()
    harness.step(StopRequested(2, OPERATOR))
    assert harness.advance(3600.0) == [KillProcessGroup()]
    assert harness.lifecycle.next_deadline() == harness.now + KILL_WAIT_S


class SimulatedWorker:
    """Simulates a worker process and its orphans, which respond randomly to the lifecycle's effects."""

    def __init__(self, seed: int) -> None:
        self.rng, self.harness = random.Random(seed), Harness()
        self.commands_sent = 0
        self.answered: set[int] = set()
        self.main_pid = self.spawning = False
        self.orphans = 0

    def step(self, event: Event) -> None:
        self.take(self.harness.step(event))

    def take(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Spawn):
                assert not self.main_pid and not self.orphans and not self.spawning, (
                    "a duplicate process was spawned"
                )
                self.spawning = True
            elif isinstance(effect, CommandDone):
                assert effect.command not in self.answered
                self.answered.add(effect.command)

    def send_command(self) -> None:
        self.commands_sent += 1
        if self.rng.random() < 0.6:
            self.step(StartRequested(self.commands_sent, self.rng.choice([0.0, 0.0, 3.0])))
        else:
            self.step(StopRequested(self.commands_sent, OPERATOR, force=self.rng.random() < 0.3))

    def spawn(self) -> None:
        self.spawning, self.main_pid = False, self.rng.random() < 0.8
        self.step(Spawned() if self.main_pid else SpawnFailed("why"))

    def exit_one_process(self) -> None:
        if self.main_pid:
            self.main_pid, self.orphans = False, self.rng.randint(0, 2)
            self.step(MainProcessExited(self.rng.choice([0, 9, 256, None])))
        elif self.harness.lifecycle.stage in (Stage.CLEANUP, Stage.UNKILLABLE):
            self.orphans = max(0, self.orphans - 1)
            self.step(OrphansFound(self.orphans))

    def turn(self) -> None:
        if self.spawning:
            self.spawn()
        choice = self.rng.random()
        if choice < 0.5:
            self.send_command()
        elif choice < 0.75:
            self.exit_one_process()
        else:
            self.take(self.harness.advance(self.rng.random() * 8))

    def settle(self) -> None:
        """Let all pending starts and stops complete."""
        for _ in range(10 * self.commands_sent + 10):
            if self.spawning:
                self.spawn()
            elif self.harness.lifecycle.stage is not Stage.RUNNING:
                self.exit_one_process()
            self.take(self.harness.advance(KILL_WAIT_S))


@pytest.mark.parametrize("seed", range(200))
def test_random_start_and_stop_requests_all_complete_and_never_spawn_a_duplicate_process(seed: int) -> None:
    print(f"seed {seed}")
    worker = SimulatedWorker(seed)
    for _ in range(60):
        worker.turn()
    worker.settle()
    assert worker.answered == set(range(1, worker.commands_sent + 1))
