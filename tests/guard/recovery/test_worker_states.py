"""A recovery treats a running worker as starting until the worker is ready."""

from __future__ import annotations

from typing import Any

import pytest

from procguard.guard.recovery.plan import ALIVE_STATES
from procguard.guard.recovery.workers import Workers
from procguard.process.events import WorkerStatus
from procguard.process.exits import WorkerState
from procguard.process.health.events import HealthStatus


def combined_state(state: WorkerState, health: HealthStatus) -> WorkerState:
    class Manager:
        def statuses(self) -> dict[str, WorkerStatus]:
            return {"a": WorkerStatus("a", state, pid=7)}

    manager: Any = Manager()
    unused: Any = None
    workers = Workers(
        manager, unused, unused, config_of=unused, environment_of=unused, health_of={"a": health}.__getitem__
    )
    assert workers.pids() == {"a": 7 if state in ALIVE_STATES else None}
    return workers.states()["a"]


@pytest.mark.parametrize("health", [HealthStatus.STARTING, HealthStatus.UNKNOWN, HealthStatus.DEAD])
def test_running_worker_not_known_to_be_ready_is_starting(
    health: HealthStatus,
) -> None:
    assert combined_state(WorkerState.RUNNING, health) is WorkerState.STARTING


@pytest.mark.parametrize("health", [HealthStatus.HEALTHY, HealthStatus.UNHEALTHY, HealthStatus.UNRESPONSIVE])
def test_healthy_or_hung_worker_is_running(health: HealthStatus) -> None:
    assert combined_state(WorkerState.RUNNING, health) is WorkerState.RUNNING


@pytest.mark.parametrize("state", [WorkerState.FAILED, WorkerState.WAITING, WorkerState.STOPPING])
def test_health_status_does_not_change_the_state_of_a_worker_that_is_not_running(state: WorkerState) -> None:
    assert combined_state(state, HealthStatus.STARTING) is state
