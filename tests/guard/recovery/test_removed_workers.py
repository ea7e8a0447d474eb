"""What the guard (ProcGuard's process supervisor) does with the tasks of workers removed from its config.

Tasks are work items. Each one is either assigned to a worker or waiting in a queue.
"""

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


def test_task_of_a_removed_worker_skips_the_queue_if_the_new_config_assigns_it_to_another_worker(
    state: StateManager, tmp_path: Path
) -> None:
    assert forget_removed_workers(state, ["a"], tmp_path, {"task of b": "c", "other": "a"}) == ["b"]
    assert (state.tasks_of("c"), state.task_queue()) == (["task of b"], [])


def test_unconfigured_worker_keeps_its_tasks_if_the_guard_has_never_run_it(
    state: StateManager, tmp_path: Path
) -> None:
    """A worker that appears in the state only as a task owner, such as a remote worker, is not "removed"."""
    forget_removed_workers(state, ["a", "b"], tmp_path, {})
    assert state.tasks_of("remote") == ["task of remote"]


@pytest.mark.parametrize("identified_by", ["record", "token"])
def test_removed_worker_keeps_its_tasks_until_its_process_exits(
    state: StateManager, tmp_path: Path, identified_by: str
) -> None:
    """The guard finds the process either by its recorded PID or by a unique token in its environment."""
    book = RecordBook(tmp_path)
    token = book.new_token("b")
    environ = {**os.environ, "PROCGUARD_START": token if identified_by == "token" else "0" * 32}
    with subprocess.Popen(
        [sys.executable, "-S", "-c", "input()"], stdin=subprocess.PIPE, env=environ
    ) as process:
        try:
            stat = kernel.find_stat(process.pid)
            assert stat is not None
            if identified_by == "record":
                record = Record("b", token, kernel.boot_id(), "", 0.0, process.pid, stat.start_ticks)
                book.write(record)
            assert forget_removed_workers(state, ["a"], tmp_path, {}) == []
            assert state.tasks_of("b") == ["task of b"]
        finally:
            process.kill()
    assert forget_removed_workers(state, ["a"], tmp_path, {}) == ["b"]
