"""When a guard has nothing left to do."""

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
    """Of workers w0, w1, ...; the record and the setting are those of all."""
    ids = [f"w{number}" for number in range(len(states))]
    configs = {w: WorkerConfig(worker_id=w, command=("x",), restart=restart) for w in ids}
    by_id = dict(zip(ids, states, strict=True))
    return completion_of(by_id, {w: record or WorkerRecord() for w in ids}, configs, recovers=recovers)


def test_all_have_finished() -> None:
    assert completion(FINISHED, FINISHED) == Completion(())
    assert Completion(()).text == "every worker has finished"


@pytest.mark.parametrize("state", [state for state in WorkerState if state not in OVER])
def test_one_that_is_in_any_other_state_keeps_the_guard(state: WorkerState) -> None:
    assert completion(FINISHED, state) is None


def test_one_that_failed_will_restart_unless_something_says_no() -> None:
    assert completion(FINISHED, FAILED) is None
    assert completion(FINISHED, FAILED, restart="never") == Completion(("w1",))
    assert completion(FAILED, record=WorkerRecord(left_out="it could not be killed")) == Completion(("w0",))
    assert completion(FAILED, record=WorkerRecord(exhausted=True)) == Completion(("w0",))
    assert Completion(("w0", "w1")).text == "failed permanently: w0, w1"


def test_who_runs_always_never_ends() -> None:
    assert completion(FINISHED, restart="always") is None


@pytest.mark.parametrize("restart", ["on_failure", "always"])
@pytest.mark.parametrize("state", [WorkerState.STOPPED, FAILED, FINISHED])
def test_what_had_finished_under_a_killed_guard_has_come_to_a_good_end(
    state: WorkerState, restart: str
) -> None:
    assert completion(state, record=WorkerRecord(left_out=LEFT_OUT_FINISHED), restart=restart) == Completion(
        ()
    )


@pytest.mark.parametrize("state", [WorkerState.STARTING, WorkerState.RUNNING, WorkerState.STOPPING])
def test_what_is_said_to_have_finished_and_lives_keeps_the_guard(state: WorkerState) -> None:
    assert completion(state, record=WorkerRecord(left_out=LEFT_OUT_FINISHED)) is None


def test_without_recovery_nobody_runs_always() -> None:
    assert completion(FINISHED, restart="always", recovers=False) == Completion(())


def test_a_start_that_is_due_keeps_the_guard() -> None:
    assert completion(FINISHED, record=WorkerRecord(start_due=7.0)) is None


def test_without_recovery_a_failure_is_the_end() -> None:
    config = WorkerConfig(worker_id="w0", command=("x",))
    assert completion_of({"w0": FAILED}, {}, {"w0": config}, recovers=False) == Completion(("w0",))
