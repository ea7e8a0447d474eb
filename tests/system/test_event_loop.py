"""The loop: the order of things within a turn, deadlines, and its end."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future
from math import inf

import pytest

from procguard.system.event_loop import EventLoop
from tests.guard.processes import until

TURN_TIMEOUT_S = 10.0


@pytest.fixture
def loop() -> Iterator[EventLoop]:
    running = EventLoop("a loop", lambda: None)
    yield running
    running.close()


def on(loop: EventLoop, call: object = None) -> None:
    """Have a call made on the loop, and wait for that."""

    def run(future: Future[bool]) -> None:
        assert call is None or callable(call)
        future.set_result(call() is None if call else True)

    loop.submit(run).result(TURN_TIMEOUT_S)


def test_what_has_happened_goes_before_what_is_asked(loop: EventLoop) -> None:
    order: list[str] = []
    read, write = os.pipe()

    def happened() -> None:
        order.append("happened")
        loop.remove_reader(read)

    def both() -> None:
        loop.add_reader(read, happened)
        os.write(write, b"x")
        loop.call_soon(lambda: order.append("asked"))
        loop.call_at("due", 0.0, lambda: order.append("due"))

    loop.call_soon(both)
    until(lambda: len(order) == 3, "all three")
    # The deadline was there in the turn in which it was set; of the rest, the descriptor comes first.
    assert order == ["due", "happened", "asked"]
    os.close(read)
    os.close(write)


def test_a_deadline_is_moved_and_taken_back(loop: EventLoop) -> None:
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


def test_a_call_that_fails_is_told_and_the_loop_goes_on(
    loop: EventLoop, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(future: Future[bool]) -> None:
        raise RuntimeError("a bug")

    with caplog.at_level(logging.ERROR), pytest.raises(RuntimeError, match="a bug"):
        loop.submit(fail).result(TURN_TIMEOUT_S)
    on(loop)
    assert "please report" in caplog.text


def test_what_was_asked_before_the_end_is_done() -> None:
    loop = EventLoop("a loop", lambda: None)
    done: list[int] = []
    for number in range(100):
        loop.call_soon(lambda number=number: done.append(number))  # type: ignore[misc]
    loop.close()
    loop.close()
    assert done == list(range(100))
    assert not loop.call_soon(lambda: None)
    assert loop.submit(lambda future: future.set_result(True)).result(TURN_TIMEOUT_S) is False


def test_it_knows_its_own_thread(loop: EventLoop) -> None:
    seen: list[bool] = []
    on(loop, lambda: seen.append(loop.is_current_thread))
    assert seen == [True]
    assert not loop.is_current_thread


def test_nothing_of_it_is_left() -> None:
    threads, descriptors = threading.active_count(), len(os.listdir("/proc/self/fd"))
    EventLoop("a loop", lambda: None).close()
    assert threading.active_count() == threads
    assert len(os.listdir("/proc/self/fd")) == descriptors
