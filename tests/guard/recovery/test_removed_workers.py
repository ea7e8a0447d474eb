"""What happens to the tasks of workers that were removed from the configuration."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from procguard.guard.recovery.reload import forget_removed_workers
from procguard.guard.recovery.state import StateManager
from procguard.process.records import Record, RecordBook
from procguard.system import proc as kernel


@pytest.fixture
def state() -> StateManager:
    state = StateManager()
    for worker_id in ("a", "b", "remote"):
        state.add_task(f"task of {worker_id}", worker_id=worker_id)
    for worker_id in ("a", "b"):
        state.update_worker(worker_id, wanted=True)
    return state


def test_tasks_of_a_removed_worker_are_queued(state: StateManager, tmp_path: Path) -> None:
    assert forget_removed_workers(state, ["a"], tmp_path, {}) == ["b"]
    assert state.task_queue() == ["task of b"]
    assert not state.get_worker_state("b")
    assert state.tasks_of("a") == ["task of a"]
    assert forget_removed_workers(state, ["a"], tmp_path, {}) == []


def test_task_configured_for_another_worker_moves_to_it_immediately(
    state: StateManager, tmp_path: Path
) -> None:
    assert forget_removed_workers(state, ["a"], tmp_path, {"task of b": "c", "other": "a"}) == ["b"]
    assert (state.tasks_of("c"), state.task_queue()) == (["task of b"], [])


def test_a_worker_that_no_guard_has_run_keeps_its_tasks(state: StateManager, tmp_path: Path) -> None:
    """A worker that only owns tasks, such as a remote worker, does not count as removed."""
    forget_removed_workers(state, ["a", "b"], tmp_path, {})
    assert state.tasks_of("remote") == ["task of remote"]


@pytest.mark.parametrize("known_by", ["record", "token"])
def test_removed_worker_keeps_its_tasks_while_it_runs(
    state: StateManager, tmp_path: Path, known_by: str
) -> None:
    book = RecordBook(tmp_path)
    token = book.new_token("b")
    environ = {**os.environ, "PROCGUARD_START": token if known_by == "token" else "0" * 32}
    with subprocess.Popen(
        [sys.executable, "-S", "-c", "input()"], stdin=subprocess.PIPE, env=environ
    ) as process:
        try:
            stat = kernel.find_stat(process.pid)
            assert stat is not None
            if known_by == "record":
                record = Record("b", token, kernel.boot_id(), "", 0.0, process.pid, stat.start_ticks)
                book.write(record)
            assert forget_removed_workers(state, ["a"], tmp_path, {}) == []
            assert state.tasks_of("b") == ["task of b"]
        finally:
            process.kill()
    assert forget_removed_workers(state, ["a"], tmp_path, {}) == ["b"]
