"""How the guard (ProcGuard's process supervisor) handles a worker that is waiting for a dependency.

The guard defers a worker's start until the workers in its ``depends_on`` setting are ready. The workers and
the clock are simulated. The ``trigger`` parameter is what requested the start, such as guard startup or
recovery from a crash.
"""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from procguard.guard.recovery.handler import FailureHandler
from procguard.guard.recovery.state import StateManager
from procguard.process.health.events import HealthStatus
from tests.guard.recovery.world import FakeManager, World, by_id, worker
from tests.harness.waiting import until

CONFIGS = by_id(
    worker("slow"),
    worker("dependent", depends_on=["slow"]),
    worker("other"),
    worker("follower", depends_on=["other"]),
)
TIMEOUT_S = 30


class Scenario:
    """A failure handler with a frozen clock, so that a wait ends only when the dependency becomes ready."""

    def __init__(self, pool):
        self.pool = pool
        self.world = World()
        self.manager = FakeManager(self.world, CONFIGS, lambda place: None)
        self.unready = set()
        self.restored = []
        self.waiting = threading.Event()
        self.state = StateManager()
        self.recovery = FailureHandler(
            self.state,
            self.manager,
            {"stop_all_on_failure": False},
            checkpoint=self,
            health=lambda name: HealthStatus.STARTING if name in self.unready else HealthStatus.HEALTHY,
            clock=lambda: self.world.now,
            pause=self.pause,
        )

    def pause(self, seconds):
        self.waiting.set()
        time.sleep(0.001)

    def before_stop(self, worker_ids):
        pass

    def after_restart(self, worker_ids):
        self.restored += [(name, name in self.world.living) for name in worker_ids]

    def crash(self, name):
        self.world.end(name)
        return self.pool.submit(self.recovery.handle_failure, [name])

    def reload(self):
        with self.recovery.between_recoveries() as desired:
            desired.stop_for_reload([], ["dependent"])
            desired.start(["dependent"])

    def block_dependent(self, trigger):
        if trigger != "startup":
            self.recovery.resume(CONFIGS)
        self.unready.add("slow")
        future = {
            "startup": lambda: self.pool.submit(self.recovery.resume, CONFIGS),
            "restart": lambda: self.pool.submit(self.recovery.restart, ["dependent"]),
            "reload": lambda: self.pool.submit(self.reload),
            "recovery": lambda: self.crash("dependent"),
        }[trigger]()
        assert self.waiting.wait(TIMEOUT_S)
        return future


@pytest.fixture
def scenario():
    with ThreadPoolExecutor(4) as pool:
        scenario = Scenario(pool)
        yield scenario
        scenario.recovery.close()


TRIGGERS = pytest.mark.parametrize("trigger", ["startup", "restart", "reload", "recovery"])


@TRIGGERS
@pytest.mark.parametrize("crashed_worker", ["other", "slow"])
def test_other_crashed_workers_are_restarted_while_a_worker_waits_for_its_dependency(
    scenario, trigger, crashed_worker
):
    blocked = scenario.block_dependent(trigger)
    assert scenario.crash(crashed_worker).result(TIMEOUT_S).restarted == (crashed_worker,)
    assert set(scenario.world.living) == {"slow", "other", "follower"}
    assert not blocked.done()
    scenario.unready.clear()
    blocked.result(TIMEOUT_S)
    assert set(scenario.world.living) == set(CONFIGS)


@TRIGGERS
def test_stopping_a_worker_that_is_waiting_for_its_dependency_cancels_its_start(scenario, trigger):
    blocked = scenario.block_dependent(trigger)
    scenario.recovery.stop(["dependent"])
    blocked.result(TIMEOUT_S)
    assert "dependent" not in scenario.world.living


def test_deferred_restart_is_counted_once_even_if_the_crash_is_reported_twice(scenario):
    """The checkpoint hook ``after_restart`` is also called once for the worker, after it has started."""
    blocked = scenario.block_dependent("recovery")
    scenario.crash("other").result(TIMEOUT_S)
    scenario.crash("dependent").result(TIMEOUT_S)  # Report the same crash a second time.
    scenario.unready.clear()
    assert blocked.result(TIMEOUT_S).deferred == ("dependent",)
    assert scenario.restored == [("other", True), ("dependent", True)]
    assert scenario.state.get_worker_state("dependent")["restarts"] == 1


@pytest.mark.parametrize("trigger", ["startup", "recovery"])
def test_worker_is_marked_as_failed_after_three_attempts_if_its_deferred_start_keeps_failing(
    scenario, trigger
):
    scenario.block_dependent(trigger)
    scenario.crash("other").result(TIMEOUT_S)
    scenario.manager.unstartable.add("dependent")
    scenario.unready.clear()
    until(lambda: scenario.recovery.history[-1].left_out, "the worker is marked as failed")
    outcome = scenario.recovery.history[-1]
    assert (list(dict(outcome.left_out)), outcome.attempts) == (["dependent"], 3)


def test_restart_command_returns_false_if_the_deferred_start_of_the_worker_fails(scenario):
    blocked = scenario.block_dependent("restart")
    scenario.manager.unstartable.add("dependent")
    scenario.unready.clear()
    assert blocked.result(TIMEOUT_S) == {"dependent": False}
