"""The simulator's tasks, which run blocking code in virtual time.

A task is a thread of a simulated process. Only one task runs at a time.
"""

from __future__ import annotations

import pytest

from stress.sim.clock import VirtualClock
from stress.sim.tasks import OsProcess, Task, TaskWorker


class RecordingProcess:
    """A simulated process that records its tasks' events and exceptions."""

    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.os_process = OsProcess(self.clock)
        self.events: list[tuple[float, str]] = []
        self.failed: list[Exception] = []

    def record(self, what: str) -> None:
        self.events.append((self.clock.now, what))

    def start(self, run: object) -> Task:
        task = Task(self.os_process, lambda: run(task), self.failed.append)  # type: ignore[operator]
        return task


@pytest.fixture
def process() -> RecordingProcess:
    return RecordingProcess()


def test_a_task_sleeps_in_virtual_time(process: RecordingProcess) -> None:
    def run(task: Task) -> None:
        for _ in range(3):
            task.sleep(10.0)
            process.record("awake")

    process.start(run)
    process.clock.run_until(25.0)
    assert process.events == [(10.0, "awake"), (20.0, "awake")]


def test_wait_until_returns_true_when_its_condition_holds_and_false_at_its_deadline(
    process: RecordingProcess,
) -> None:
    brought: list[str] = []

    def run(task: Task) -> None:
        process.record(str(task.wait_until(lambda: bool(brought), 5.0)))
        brought.clear()
        process.record(str(task.wait_until(lambda: bool(brought), 9.0)))

    def satisfy_condition() -> None:
        brought.append("it")
        task.wake()

    task = process.start(run)
    process.clock.at(2.0, satisfy_condition)
    process.clock.run_until(20.0)
    assert process.events == [(2.0, "True"), (9.0, "False")]


def test_a_suspended_process_does_nothing_until_resumed(process: RecordingProcess) -> None:
    def run(task: Task) -> None:
        task.sleep(1.0)
        process.record("awake")

    process.start(run)
    process.clock.at(0.5, process.os_process.stop)
    process.clock.at(4.0, process.os_process.resume)
    process.clock.run_until(10.0)
    assert process.events == [(4.0, "awake")]


def test_task_of_a_killed_process_runs_its_finally_block_and_cannot_catch_the_kill(
    process: RecordingProcess,
) -> None:
    """Killing the process raises an exception in the task that ``except Exception`` does not catch."""

    def run(task: Task) -> None:
        try:
            while True:
                try:
                    task.sleep(1.0)
                except Exception:  # noqa: BLE001 # User code may catch exceptions this broadly.
                    process.record("caught")
                process.record("turn")
        finally:
            process.record("unwound")

    process.start(run)
    process.clock.at(2.5, process.os_process.die)
    process.clock.run_until(10.0)
    assert process.events == [(1.0, "turn"), (2.0, "turn"), (2.5, "unwound")]
    assert process.failed == []


def test_uncaught_exception_in_a_task_is_passed_to_its_error_callback(process: RecordingProcess) -> None:
    def run(task: Task) -> None:
        task.sleep(1.0)
        raise ValueError("so it goes")

    process.start(run)
    process.clock.run_until(2.0)
    assert [str(error) for error in process.failed] == ["so it goes"]


def test_simulated_worker_thread_runs_jobs_in_order_and_a_task_can_wait_for_their_futures(
    process: RecordingProcess,
) -> None:
    worker = TaskWorker(process.os_process)

    def job(name: str, fails: bool) -> None:
        Task.current.sleep(1.0)  # type: ignore[union-attr]
        process.record(name)
        if fails:
            raise ValueError(name)

    def run(task: Task) -> None:
        first = worker.submit(lambda: job("first", False))
        second = worker.submit(lambda: job("second", True))
        assert not first.done()
        first.result()
        process.record("has the first")
        process.record(repr(second.exception()))

    process.start(run)
    process.clock.run_until(5.0)
    assert process.events == [
        (1.0, "first"),
        (1.0, "has the first"),
        (2.0, "second"),
        (2.0, "ValueError('second')"),
    ]
