"""How recovery in ProcGuard's process supervisor derives a worker's state from its process and its health.

The inputs are the state of the worker's process and the health status that the monitor reports. Recovery uses
the result to decide whether a worker is ready.
"""

from __future__ import annotations

from typing import Any

import pytest

from procguard.guard.recovery.plan import ALIVE_STATES
from procguard.guard.recovery.workers import Workers
from procguard.process.events import WorkerStatus
from procguard.process.exits import WorkerState
from procguard.process.health.events import HealthStatus


def combined_state(state: WorkerState, health: HealthStatus) -> WorkerState:
    """Return the state that recovery sees for a worker with this process state and health status."""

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
def test_running_worker_counts_as_starting_if_its_health_status_is_starting_unknown_or_dead(
    health: HealthStatus,
) -> None:
    assert combined_state(WorkerState.RUNNING, health) is WorkerState.STARTING


@pytest.mark.parametrize("health", [HealthStatus.HEALTHY, HealthStatus.UNHEALTHY, HealthStatus.UNRESPONSIVE])
def test_running_worker_counts_as_running_if_it_is_healthy_unhealthy_or_unresponsive(
    health: HealthStatus,
) -> None:
    assert combined_state(WorkerState.RUNNING, health) is WorkerState.RUNNING


@pytest.mark.parametrize("state", [WorkerState.FAILED, WorkerState.WAITING, WorkerState.STOPPING])
def test_health_status_does_not_change_the_state_of_a_worker_that_is_not_running(state: WorkerState) -> None:
    assert combined_state(state, HealthStatus.STARTING) is state
