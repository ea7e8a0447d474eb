"""``EventLoop``, a thread that runs queued calls, timers and callbacks for readable file descriptors."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator
from concurrent.futures import Future
from math import inf

import pytest

from procguard.system.event_loop import EventLoop
from tests.harness.leaks import Leaks
from tests.harness.waiting import until

TURN_TIMEOUT_S = 10.0


@pytest.fixture
def loop() -> Iterator[EventLoop]:
    running = EventLoop("a loop", lambda: None)
    yield running
    running.close()


def run_on_loop(loop: EventLoop, call: object = None) -> None:
    """Run ``call`` on the loop's thread and wait for it to finish."""

    def run(future: Future[bool]) -> None:
        assert call is None or callable(call)
        future.set_result(call() is None if call else True)

    loop.submit(run).result(TURN_TIMEOUT_S)


def test_readable_descriptor_is_handled_before_a_queued_call(loop: EventLoop) -> None:
    order: list[str] = []
    read, write = os.pipe()

    def on_readable() -> None:
        order.append("readable")
        loop.remove_reader(read)

    def schedule_callbacks() -> None:
        loop.add_reader(read, on_readable)
        os.write(write, b"x")
        loop.call_soon(lambda: order.append("queued"))
        loop.call_at("due", 0.0, lambda: order.append("due"))

    loop.call_soon(schedule_callbacks)
    until(lambda: len(order) == 3, "all three")
    # An overdue timer fires in the loop iteration that set it. In the next iteration, the readable descriptor
    # is handled before the queued call.
    assert order == ["due", "readable", "queued"]
    os.close(read)
    os.close(write)


def test_timer_can_be_rescheduled_or_canceled_before_it_fires(loop: EventLoop) -> None:
    called: list[str] = []

    def set_deadlines() -> None:
        now = time.monotonic()
        for key in ("moved", "dropped"):
            loop.call_at(key, now + 0.01, lambda: called.append("too early"))
        loop.call_at("dropped", inf, lambda: called.append("never"))
        loop.call_at("moved", now + 0.03, lambda: called.append("late"))

    loop.call_soon(set_deadlines)
    until(lambda: called, "the deadline")
    assert called == ["late"]


def test_an_exception_in_a_call_is_logged_and_the_loop_continues(
    loop: EventLoop, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(future: Future[bool]) -> None:
        raise RuntimeError("a bug")

    with caplog.at_level(logging.ERROR), pytest.raises(RuntimeError, match="a bug"):
        loop.submit(fail).result(TURN_TIMEOUT_S)
    run_on_loop(loop)
    assert "please report" in caplog.text


def test_calls_queued_before_close_still_run() -> None:
    loop = EventLoop("a loop", lambda: None)
    done: list[int] = []
    for number in range(100):
        loop.call_soon(lambda number=number: done.append(number))  # type: ignore[misc]
    loop.close()
    loop.close()
    assert done == list(range(100))
    assert not loop.call_soon(lambda: None)
    assert loop.submit(lambda future: future.set_result(True)).result(TURN_TIMEOUT_S) is False


def test_is_current_thread_is_true_only_on_the_loop_thread(loop: EventLoop) -> None:
    seen: list[bool] = []
    run_on_loop(loop, lambda: seen.append(loop.is_current_thread))
    assert seen == [True]
    assert not loop.is_current_thread


def test_close_leaks_no_threads_or_descriptors() -> None:
    leaks = Leaks()
    EventLoop("a loop", lambda: None).close()
    assert not leaks.threads()
    assert not leaks.descriptors()
