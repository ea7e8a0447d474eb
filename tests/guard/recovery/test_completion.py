"""The conditions under which a guard exits because no worker is running or will restart.

Such an exit is called completion. ``restart_always`` in a test name means the worker setting ``restart:
always``.
"""

from __future__ import annotations

from typing import Any

import pytest

from procguard.config.worker import WorkerConfig
from procguard.guard.recovery.desired_state import Completion, completion_of
from procguard.guard.recovery.state_file import LEFT_OUT_FINISHED, WorkerRecord
from procguard.process.exits import WorkerState

FINISHED, FAILED = WorkerState.FINISHED, WorkerState.FAILED
OVER = (FINISHED, FAILED)


def completion(
    *states: WorkerState,
    record: WorkerRecord | None = None,
    restart: Any = "on_failure",
    recovers: bool = True,
) -> Completion | None:
    """Return the completion of workers w0, w1, ..., which all have the same record and settings."""
    ids = [f"w{number}" for number in range(len(states))]
    configs = {w: WorkerConfig(worker_id=w, command=("x",), restart=restart) for w in ids}
    by_id = dict(zip(ids, states, strict=True))
    return completion_of(by_id, {w: record or WorkerRecord() for w in ids}, configs, recovers=recovers)


def test_guard_completes_when_all_workers_have_finished() -> None:
    assert completion(FINISHED, FINISHED) == Completion(())
    assert Completion(()).text == "every worker has finished"


@pytest.mark.parametrize("state", [state for state in WorkerState if state not in OVER])
def test_worker_that_is_neither_finished_nor_failed_prevents_completion(state: WorkerState) -> None:
    assert completion(FINISHED, state) is None


def test_failed_worker_prevents_completion_unless_it_cannot_restart() -> None:
    assert completion(FINISHED, FAILED) is None
    assert completion(FINISHED, FAILED, restart="never") == Completion(("w1",))
    assert completion(FAILED, record=WorkerRecord(left_out="it could not be killed")) == Completion(("w0",))
    assert completion(FAILED, record=WorkerRecord(exhausted=True)) == Completion(("w0",))
    assert Completion(("w0", "w1")).text == "failed permanently: w0, w1"


def test_restart_always_prevents_completion() -> None:
    assert completion(FINISHED, restart="always") is None


@pytest.mark.parametrize("restart", ["on_failure", "always"])
@pytest.mark.parametrize("state", [WorkerState.STOPPED, FAILED, FINISHED])
def test_worker_that_finished_under_a_killed_guard_counts_as_finished(
    state: WorkerState, restart: str
) -> None:
    assert completion(state, record=WorkerRecord(left_out=LEFT_OUT_FINISHED), restart=restart) == Completion(
        ()
    )


@pytest.mark.parametrize("state", [WorkerState.STARTING, WorkerState.RUNNING, WorkerState.STOPPING])
def test_running_worker_recorded_as_finished_prevents_completion(state: WorkerState) -> None:
    assert completion(state, record=WorkerRecord(left_out=LEFT_OUT_FINISHED)) is None


def test_disabled_recovery_overrides_restart_always() -> None:
    assert completion(FINISHED, restart="always", recovers=False) == Completion(())


def test_pending_start_prevents_completion() -> None:
    assert completion(FINISHED, record=WorkerRecord(start_due=7.0)) is None


def test_without_recovery_a_failure_is_permanent() -> None:
    config = WorkerConfig(worker_id="w0", command=("x",))
    assert completion_of({"w0": FAILED}, {}, {"w0": config}, recovers=False) == Completion(("w0",))
