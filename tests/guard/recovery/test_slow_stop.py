"""How the guard (ProcGuard's process supervisor) behaves while a restarting worker is slow to exit.

Each test begins in the middle of an operator's ``restart`` command. The simulated worker has received its
stop signal, but does not exit until the test allows it.
"""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from procguard.errors import GuardError
from procguard.guard.recovery.failures import OutcomeKind
from tests.guard.recovery.world import Guard, World, workers_with_tasks

TIMEOUT_S = 30


class SlowRestart:
    """An ongoing restart of worker "a", which does not exit until the ``exit`` event is set."""

    def __init__(self, pool):
        self.world = World()
        self.needs_quorum = False
        settings = {"stop_all_on_failure": False}
        self.guard = Guard(
            self.world, None, workers_with_tasks("ab"), lambda place: None, settings, adapter=self
        )
        self.recovery = self.guard.failures
        self.recovery.start(["a", "b"])
        self.signaled, self.exit = threading.Event(), threading.Event()
        self.guard.manager.on_stop = self.on_stop
        self.pool = pool
        self.future = pool.submit(self.recovery.restart, ["a"])
        assert self.signaled.wait(TIMEOUT_S)

    def on_stop(self, name):
        if name == "a" and not self.signaled.is_set():
            self.signaled.set()
            self.exit.wait()

    def wait_ready(self, worker_ids, timeout_s):
        if not self.needs_quorum:
            return True
        self.exit.set()
        self.world.now = 1000.0  # Reset the clock, so that the wait for a quorum cannot time out.
        return self.world.starts["a"] == 2

    def fail(self, name):
        return self.pool.submit(self.recovery.handle_failure, [name]).result(TIMEOUT_S)


@pytest.fixture
def slow_restart():
    with ThreadPoolExecutor(2) as pool:
        slow_restart = SlowRestart(pool)
        yield slow_restart
        slow_restart.exit.set()
        slow_restart.recovery.close()


def test_crashed_worker_is_restarted_without_waiting_for_the_slow_worker_to_exit(slow_restart):
    slow_restart.world.end("b")
    assert slow_restart.fail("b").restarted == ("b",)
    slow_restart.exit.set()
    assert slow_restart.future.result(TIMEOUT_S) == {"a": True}
    assert slow_restart.world.starts == {"a": 2, "b": 2}


def test_recovery_that_needs_the_slow_worker_for_a_quorum_succeeds_without_deadlock(slow_restart):
    """Another worker crashes, and its recovery waits until both workers are ready to train together.

    The slow worker exits during that wait and must be started again, so that the first recovery attempt
    succeeds.
    """
    slow_restart.needs_quorum = True
    slow_restart.world.end("b")
    assert slow_restart.fail("b").attempts == 1
    assert slow_restart.future.result(TIMEOUT_S) == {"a": True}


def test_failure_report_for_a_worker_is_ignored_during_its_restart_but_handled_afterward(slow_restart):
    assert slow_restart.fail("a").kind is OutcomeKind.NOTHING_TO_DO
    slow_restart.exit.set()
    slow_restart.future.result(TIMEOUT_S)
    slow_restart.world.end("a")
    assert slow_restart.fail("a").restarted == ("a",)


def test_stop_command_during_a_restart_cancels_the_restart_and_leaves_the_worker_stopped(slow_restart):
    slow_restart.recovery.stop(["a"])
    slow_restart.exit.set()
    assert slow_restart.future.result(TIMEOUT_S) == {"a": False}
    assert "a" not in slow_restart.world.living


def test_restart_command_fails_and_leaves_the_worker_stopped_if_the_guard_shuts_down_meanwhile(slow_restart):
    slow_restart.recovery.close()
    slow_restart.exit.set()
    with pytest.raises(GuardError):
        slow_restart.future.result(TIMEOUT_S)
    assert "a" not in slow_restart.world.living
