"""``JobThread`` runs jobs in order on a single thread.

``submit`` queues a job and returns a future. ``call`` queues a job without a future.
"""

from __future__ import annotations

import subprocess
import sys
import threading

import pytest

from procguard.system.threads import JobThread, map_concurrently
from tests.harness.waiting import DEADLINE_S


@pytest.fixture
def thread() -> JobThread:
    return JobThread("test")


def test_jobs_are_done_in_order_on_one_thread(thread: JobThread) -> None:
    done: list[tuple[int, str]] = []
    futures = [
        thread.submit(lambda number=number: done.append((number, threading.current_thread().name)))  # type: ignore[misc]
        for number in range(5)
    ]
    for future in futures:
        future.result(DEADLINE_S)
    assert done == [(number, "test") for number in range(5)]
    thread.close(DEADLINE_S)


def test_an_exception_in_a_job_is_raised_by_its_future(thread: JobThread) -> None:
    def broken() -> None:
        raise KeyError("mine")

    with pytest.raises(KeyError, match="mine"):
        thread.submit(broken).result(DEADLINE_S)
    assert thread.submit(lambda: None).result(DEADLINE_S) is None, "later jobs must still run"
    thread.close(DEADLINE_S)


def test_jobs_submitted_before_close_still_run(thread: JobThread) -> None:
    begun, go, done = threading.Event(), threading.Event(), threading.Event()

    def wait() -> None:
        begun.set()
        go.wait(DEADLINE_S)

    thread.submit(wait)
    last = thread.submit(done.set)
    assert begun.wait(DEADLINE_S)
    thread.close(0)  # With a timeout of 0, close() returns although jobs are still pending.
    assert not last.done()
    go.set()
    last.result(DEADLINE_S)
    thread.close(DEADLINE_S)
    assert done.is_set()


def test_a_blocked_job_does_not_prevent_process_exit() -> None:
    program = (
        "import threading; from procguard.system.threads import JobThread;"
        "begun = threading.Event(); thread = JobThread('test');"
        "thread.submit(lambda: (begun.set(), threading.Event().wait())); begun.wait()"
    )
    ended = subprocess.run([sys.executable, "-c", program], timeout=DEADLINE_S, check=False)
    assert ended.returncode == 0


def test_an_exception_in_a_job_without_a_future_is_logged_and_the_next_job_runs(
    thread: JobThread, caplog: pytest.LogCaptureFixture
) -> None:
    done = threading.Event()
    thread.call(lambda: 1 // 0)
    thread.call(done.set)
    assert done.wait(DEADLINE_S)
    assert "ZeroDivisionError" in caplog.text
    thread.close(DEADLINE_S)


def test_close_with_cancel_finishes_the_running_job_and_skips_the_rest(thread: JobThread) -> None:
    begun, go, done = threading.Event(), threading.Event(), threading.Event()

    def close_from_job() -> None:
        begun.set()
        assert go.wait(DEADLINE_S)
        # When called from a job, close() does not join the thread that runs the job.
        thread.close(DEADLINE_S, cancel=True)

    running = thread.submit(close_from_job)
    waiting = thread.submit(done.set)
    assert begun.wait(DEADLINE_S)
    go.set()
    running.result(DEADLINE_S)
    thread.close(DEADLINE_S, cancel=True)
    assert not done.is_set()
    assert not waiting.done()


@pytest.mark.parametrize("can_start_threads", [True, False])
def test_a_concurrent_map_keeps_the_order_and_raises_at_the_failed_item(monkeypatch, can_start_threads):
    def refuse(*_):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    if not can_start_threads:
        monkeypatch.setattr("procguard.system.threads.start_thread", refuse)
    results = map_concurrently("abcdefgh".__getitem__, [*range(8), 99, 0], threads=3)
    assert "".join(next(results) for _ in range(8)) == "abcdefgh"
    with pytest.raises(IndexError):
        next(results)
