"""StateManager, which keeps the state of the guard (ProcGuard's process supervisor) in a JSON file.

The state includes the workers and their tasks. A task is a work item with an optional JSON payload, and is
assigned to a worker or waits in a queue. With ``auto_save``, the default, each change is written to the file
immediately.
"""

from __future__ import annotations

import json
import logging
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from procguard.errors import StateError, UsageError
from procguard.guard.recovery.state import StateManager
from procguard.guard.recovery.state_file import Document
from procguard.process.restart_policy import RestartHistory
from tests.harness.waiting import until


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "state.json"


class FullDisk(StateManager):
    """A StateManager whose writes fail while ``full`` is true."""

    full = False
    writes = 0

    def _write(self, content: bytes, durable: bool) -> None:
        self.writes += 1
        if self.full:
            raise StateError("x.json: cannot be written (No space left on device)")
        super()._write(content, durable)


def test_worker_and_task_changes_are_visible_to_a_new_state_manager_that_loads_the_same_file(
    path: Path,
) -> None:
    state = StateManager(path)
    state.update_worker_state("w1", status="running", pid=4711)
    state.update_worker_state("w1", status="failed")
    state.add_task("t1", {"shard": 1}, "w1")
    state.add_task("t2", worker_id="w1")
    state.enqueue_task("t3")
    assert state.tasks_of("w1") == ["t1", "t2"]
    assert state.reassign_tasks("w1", "w2") == ["t1", "t2"]
    assert state.next_task("w2") == "t3"
    assert state.next_task("w2") is None
    state.assign_task("t2", "w1")
    state.complete_task("t1")
    again = StateManager(path)
    assert again.get_worker_state("w1") == {
        "worker_id": "w1",
        "status": "failed",
        "pid": 4711,
        "wanted": None,
        "left_out": "",
        "exhausted": False,
        "start_due": None,
        "restarts": 0,
        "tasks": ["t2"],
    }
    assert again.get_worker_state("w2")["tasks"] == ["t3"]
    assert again.get_worker_state("nobody") == {}
    assert list(again.worker_states()) == ["w1"]
    assert again.tasks()["t1"] == {"worker_id": None, "payload": None, "state": "completed"}
    assert again.task_queue() == []
    stored = json.loads(path.read_text(encoding="utf-8"))
    assert {"version", "workers", "tasks", "task_queue", "recovery"} <= stored.keys()


def test_without_a_file_the_state_is_kept_in_memory() -> None:
    state = StateManager()
    state.add_task("t1")
    state.save()
    assert not state.load()
    assert state.task_queue() == ["t1"]
    state.lock()
    state.close()


def test_without_auto_save_close_writes_pending_changes(path: Path) -> None:
    state = StateManager(path, auto_save=False)
    state.close()
    assert not path.exists(), "there were no changes to save"
    state.add_task("t1")
    state.close()
    assert StateManager(path).task_queue() == ["t1"]


def test_close_logs_the_error_and_releases_the_file_lock_if_saving_fails(
    path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    state = FullDisk(path, auto_save=False)
    state.lock()
    state.add_task("t1")
    state.full = True
    state.close()
    assert "are lost" in caplog.text
    StateManager(path).lock()


def test_without_auto_save_a_change_stays_in_memory_until_save_is_called(path: Path) -> None:
    state = StateManager(path, auto_save=False)
    state.add_task("t1")
    assert state.unsaved
    assert not path.exists()
    state.update_if_saved(lambda document: replace(document, chains_count=3))
    state.save()
    assert not state.unsaved
    assert StateManager(path).document.chains_count == 3
    state.add_task("t2")
    assert state.load()
    assert state.task_queue() == ["t1"]


def test_removing_a_worker_from_the_state_moves_its_tasks_to_the_queue(path: Path) -> None:
    state = StateManager(path)
    state.add_task("t1", worker_id="w1")
    state.update_worker_state("w1", status="running")
    state.forget_worker("w1")
    assert (state.get_worker_state("w1"), state.task_queue()) == ({}, ["t1"])


def test_scheduled_start_time_and_restart_history_of_a_worker_are_reset_after_a_reboot(path: Path) -> None:
    state = StateManager(path, boot_id="one")
    state.update_worker("w1", start_due=5.0, restarts=RestartHistory((1.0,), 1), wanted=True)
    same = StateManager(path, boot_id="one").document.workers["w1"]
    assert (same.start_due, same.restarts, same.wanted) == (5.0, RestartHistory((1.0,), 1), True)
    other = StateManager(path, boot_id="two").document.workers["w1"]
    assert (other.start_due, other.restarts, other.wanted) == (0.0, RestartHistory(), True)


# --- errors


def test_corrupt_state_file_is_renamed_with_one_warning_and_a_new_file_is_written(
    path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path.write_text("{ nonsense", encoding="utf-8")
    state = StateManager(path)
    state.add_task("t1")
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    assert "state.json.broken-1" in caplog.text
    assert path.with_name("state.json.broken-1").read_text(encoding="utf-8") == "{ nonsense"
    assert StateManager(path).task_queue() == ["t1"]


def test_changes_on_a_full_disk_are_kept_in_memory_and_saved_once_space_is_available(
    caplog: pytest.LogCaptureFixture, path: Path
) -> None:
    """Only the first change that cannot be saved raises an exception and logs an error."""
    caplog.set_level(logging.INFO)
    state = FullDisk(path)
    state.full = True
    with pytest.raises(StateError, match="No space left"):
        state.add_task("t1")
    for number in range(2, 5):
        state.add_task(f"t{number}")
    assert state.task_queue() == ["t1", "t2", "t3", "t4"]
    assert (state.writes, state.unsaved) == (4, True)
    with pytest.raises(StateError):
        state.save()
    assert [record.levelname for record in caplog.records] == ["ERROR"]
    state.full = False
    state.add_task("t5")
    assert not state.unsaved
    assert "writable again" in caplog.text
    assert StateManager(path).task_queue() == ["t1", "t2", "t3", "t4", "t5"]
    state.full = True
    with pytest.raises(StateError):
        state.add_task("t6")


def test_update_that_must_be_saved_raises_and_changes_nothing_if_the_disk_is_full(path: Path) -> None:
    """``update_if_saved`` applies a change only if it can also write the change to the state file."""
    state = FullDisk(path)
    state.add_task("t1", worker_id="a")
    state.full = True

    def change(document: Document) -> Document:
        return replace(document, chains_count=9)

    with pytest.raises(StateError):
        state.update_if_saved(change)
    assert state.document.chains_count == 0
    state.full = False
    state.update_if_saved(change)
    assert StateManager(path).document.chains_count == 9


def test_second_state_manager_can_lock_the_file_only_after_the_first_one_is_closed(path: Path) -> None:
    first, second = StateManager(path), StateManager(path)
    first.lock()
    first.add_task("t1")
    with pytest.raises(StateError, match="in use by another guard"):
        second.lock()
    first.close()
    second.lock()
    assert second.task_queue() == ["t1"]  # Taking the lock also reloads the file.
    second.close()


def test_an_update_that_raises_leaves_the_state_unchanged(path: Path) -> None:
    state = StateManager(path)
    with pytest.raises(ZeroDivisionError):
        state.update(lambda document: replace(document, chains_count=1 // 0))
    state.add_task("t1")
    assert state.document.chains_count == 0


def circular() -> list[Any]:
    circle: list[Any] = []
    circle.append(circle)
    return circle


def nested_list(levels: int) -> list[Any]:
    nest: list[Any] = []
    for _ in range(levels):
        nest = [nest]
    return nest


@pytest.mark.parametrize(
    "call",
    [
        lambda state: state.add_task("t", object()),
        lambda state: state.add_task("t", float("nan")),
        lambda state: state.add_task("t", circular()),
        lambda state: state.add_task("t", nested_list(190)),
        lambda state: state.add_task("t", nested_list(100_000)),
        lambda state: state.add_task("t", "\udc80"),
        lambda state: state.add_task("t\udc80"),
        lambda state: state.add_task(""),
        lambda state: state.add_task(7),
        lambda state: state.add_task("t", worker_id="\n"),
        lambda state: state.update_worker_state("w", status={1, 2}),
        lambda state: state.update_worker_state("w", wanted=False),
        lambda state: state.update_worker_state(None, status="x"),
        lambda state: state.reassign_tasks(["a", "b"], "b"),
        lambda state: state.assign_task("nothing", "b"),
        lambda state: state.complete_task("nothing"),
        lambda state: state.next_task(None),
    ],
)
def test_invalid_arguments_are_rejected_without_changing_the_state(
    path: Path, call: Callable[[StateManager], object]
) -> None:
    state = StateManager(path)
    before = state.document
    with pytest.raises(UsageError):
        call(state)
    assert state.document is before


def test_deeply_nested_task_payload_is_unchanged_after_saving_and_loading(path: Path) -> None:
    StateManager(path).add_task("t", nested_list(150))
    assert StateManager(path).tasks()["t"]["payload"] == nested_list(150)


def test_mutating_a_payload_after_storing_or_reading_it_does_not_change_the_stored_state(path: Path) -> None:
    state = StateManager(path)
    payload = {"list": [1]}
    state.add_task("t", payload)
    state.update_worker_state("w", payload=payload)
    payload["list"].append(2)
    state.get_worker_state("w")["payload"]["list"].append(3)
    assert state.tasks()["t"]["payload"] == {"list": [1]}
    assert state.get_worker_state("w")["payload"] == {"list": [1]}


# --- threads


def run_all(*calls: Callable[[], object]) -> None:
    errors: list[BaseException] = []
    ready = threading.Barrier(len(calls))

    def run(call: Callable[[], object]) -> None:
        ready.wait()
        try:
            call()
        except BaseException as error:  # noqa: BLE001 - the main thread asserts that no error occurred
            errors.append(error)

    threads = [threading.Thread(target=run, args=(call,), daemon=True) for call in calls]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30.0)
        assert not thread.is_alive(), "a deadlock"
    assert errors == []


def test_concurrent_updates_are_all_saved(path: Path) -> None:
    state = FullDisk(path)

    def work(name: str) -> None:
        for number in range(20):
            state.add_task(f"{name}{number}", worker_id=name)
            state.update_worker_state(name, number=number)
            state.reassign_tasks(name, "x")
            assert state.get_worker_state(name)["number"] == number
            if number % 5 == 0:
                state.save()
                state.update_if_saved(
                    lambda document: replace(document, chains_count=document.chains_count + 1)
                )

    run_all(*(lambda name=name: work(name) for name in "abcd"))  # type: ignore[misc]
    assert len(state.tasks_of("x")) == 80
    assert state.document.chains_count == 16
    assert StateManager(path).document == state.document
    assert state.writes <= 4 * (60 + 4 + 4)


def test_reads_return_the_latest_state_without_waiting_for_a_slow_disk_write(path: Path) -> None:
    writing, release = threading.Event(), threading.Event()

    class SlowDisk(StateManager):
        def _write(self, content: bytes, durable: bool) -> None:
            writing.set()
            assert release.wait(30.0)
            super()._write(content, durable)

    state = SlowDisk(path)
    first = threading.Thread(target=state.add_task, args=("t1",), daemon=True)
    first.start()
    assert writing.wait(30.0)
    assert state.task_queue() == ["t1"]
    others = [threading.Thread(target=state.add_task, args=(f"u{n}",), daemon=True) for n in range(5)]
    for other in others:
        other.start()
    until(lambda: len(state.task_queue()) == 6, "the new tasks are visible while the disk write is blocked")
    release.set()
    for thread in (first, *others):
        thread.join(30.0)
        assert not thread.is_alive()
    assert len(StateManager(path).task_queue()) == 6
