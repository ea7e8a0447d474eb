"""A worker that is slow to exit does not delay the recovery of other workers."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from procguard.errors import GuardError
from procguard.guard.recovery.failures import OutcomeKind
from tests.guard.recovery.world import Guard, World, workers_with_tasks

TIMEOUT_S = 30


class SlowRestart:
    """A restart of worker "a", which exits when ``exit`` is set."""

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
        self.world.now = 1000.0  # the recovery must not succeed by timing out
        return self.world.starts["a"] == 2

    def fail(self, name):
        return self.pool.submit(self.recovery.handle_failure, [name]).result(TIMEOUT_S)


@pytest.fixture
def restart():
    with ThreadPoolExecutor(2) as pool:
        restart = SlowRestart(pool)
        yield restart
        restart.exit.set()
        restart.recovery.close()


def test_another_worker_recovers_during_a_restart(restart):
    restart.world.end("b")
    assert restart.fail("b").restarted == ("b",)
    restart.exit.set()
    assert restart.future.result(TIMEOUT_S) == {"a": True}
    assert restart.world.starts == {"a": 2, "b": 2}


def test_recovery_starts_a_restarting_worker_that_it_needs_for_a_quorum(restart):
    restart.needs_quorum = True
    restart.world.end("b")
    assert restart.fail("b").attempts == 1
    assert restart.future.result(TIMEOUT_S) == {"a": True}


def test_exit_caused_by_a_restart_is_not_a_failure_but_a_later_exit_is(restart):
    assert restart.fail("a").kind is OutcomeKind.NOTHING_TO_DO
    restart.exit.set()
    restart.future.result(TIMEOUT_S)
    restart.world.end("a")
    assert restart.fail("a").restarted == ("a",)


def test_stop_during_a_restart_leaves_the_worker_stopped(restart):
    restart.recovery.stop(["a"])
    restart.exit.set()
    assert restart.future.result(TIMEOUT_S) == {"a": False}
    assert "a" not in restart.world.living


def test_shutdown_during_a_restart_starts_nothing(restart):
    restart.recovery.close()
    restart.exit.set()
    with pytest.raises(GuardError):
        restart.future.result(TIMEOUT_S)
    assert "a" not in restart.world.living
