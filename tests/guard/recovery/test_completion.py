"""Whether the guard (ProcGuard's process supervisor) considers the job complete, given its workers' states.

A job is complete when no worker is running or will be restarted. A worker has "finished" if it exited
successfully. ``record`` holds what the guard has saved about a worker in its state file.
"""

from __future__ import annotations

from typing import Any

import pytest

from procguard.config.worker import WorkerConfig
from procguard.guard.recovery.desired_state import Completion, completion_of
from procguard.guard.recovery.state_file import LEFT_OUT_FINISHED, WorkerRecord
from procguard.process.exits import WorkerState

FINISHED, FAILED = WorkerState.FINISHED, WorkerState.FAILED
TERMINAL_STATES = (FINISHED, FAILED)


def completion(
    *states: WorkerState,
    record: WorkerRecord | None = None,
    restart: Any = "on_failure",
    recovers: bool = True,
) -> Completion | None:
    """Return the job's result, or None if it is not complete, for workers w0, w1, ... in the given states.

    All workers have the same record and settings.
    """
    ids = [f"w{number}" for number in range(len(states))]
    configs = {w: WorkerConfig(worker_id=w, command=("x",), restart=restart) for w in ids}
    by_id = dict(zip(ids, states, strict=True))
    return completion_of(by_id, {w: record or WorkerRecord() for w in ids}, configs, recovers=recovers)


def test_job_is_complete_when_all_workers_have_finished() -> None:
    assert completion(FINISHED, FINISHED) == Completion(())
    assert Completion(()).text == "every worker has finished"


@pytest.mark.parametrize("state", [state for state in WorkerState if state not in TERMINAL_STATES])
def test_worker_that_is_neither_finished_nor_failed_prevents_completion(state: WorkerState) -> None:
    assert completion(FINISHED, state) is None


def test_job_with_a_failed_worker_is_complete_only_if_that_worker_cannot_be_restarted() -> None:
    assert completion(FINISHED, FAILED) is None
    assert completion(FINISHED, FAILED, restart="never") == Completion(("w1",))
    assert completion(FAILED, record=WorkerRecord(left_out="it could not be killed")) == Completion(("w0",))
    assert completion(FAILED, record=WorkerRecord(exhausted=True)) == Completion(("w0",))
    assert Completion(("w0", "w1")).text == "failed permanently: w0, w1"


def test_job_is_not_complete_if_a_finished_worker_is_configured_to_always_restart() -> None:
    assert completion(FINISHED, restart="always") is None


@pytest.mark.parametrize("restart", ["on_failure", "always"])
@pytest.mark.parametrize("state", [WorkerState.STOPPED, FAILED, FINISHED])
def test_job_is_complete_if_its_only_worker_is_not_running_and_is_recorded_as_finished(
    state: WorkerState, restart: str
) -> None:
    """The record takes precedence over both the worker's current state and its restart policy.

    This situation arises when a guard is killed and restarted after the worker has finished.
    """
    assert completion(state, record=WorkerRecord(left_out=LEFT_OUT_FINISHED), restart=restart) == Completion(
        ()
    )


@pytest.mark.parametrize("state", [WorkerState.STARTING, WorkerState.RUNNING, WorkerState.STOPPING])
def test_job_is_not_complete_while_a_worker_is_running_even_if_it_is_recorded_as_finished(
    state: WorkerState,
) -> None:
    assert completion(state, record=WorkerRecord(left_out=LEFT_OUT_FINISHED)) is None


def test_finished_worker_set_to_always_restart_completes_the_job_if_auto_recovery_is_disabled() -> None:
    assert completion(FINISHED, restart="always", recovers=False) == Completion(())


def test_job_is_not_complete_if_a_finished_worker_is_scheduled_to_start_again() -> None:
    assert completion(FINISHED, record=WorkerRecord(start_due=7.0)) is None


def test_job_completes_and_lists_the_worker_as_failed_if_it_fails_with_auto_recovery_disabled() -> None:
    config = WorkerConfig(worker_id="w0", command=("x",))
    assert completion_of({"w0": FAILED}, {}, {"w0": config}, recovers=False) == Completion(("w0",))
