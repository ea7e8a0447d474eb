"""Collectives as the training loop sees them: every wait is bounded, and failures are never raised."""

from __future__ import annotations

import concurrent.futures
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import AbstractContextManager, contextmanager, nullcontext
from datetime import timedelta
from enum import Enum
from typing import Any

import numpy as np
import pytest

from procguard.client.step.work import (
    CompletedWork,
    ManagedWork,
    WrappedFuture,
    changeable,
    floating,
    is_finite,
    op_name,
    scaled,
    zeroed,
)
from procguard.errors import CollectiveAborted, CollectiveTimeout, UsageError

ABORTED = CollectiveAborted("quorum 1 was aborted", 1)
NOTHING_S = timedelta(0)
MINUTE = timedelta(seconds=60)
TimeoutErrors = (TimeoutError, concurrent.futures.TimeoutError)  # two classes in Python 3.10


class PlainWork:
    """A backend's work object. Waiting for it before it completes raises ``late``."""

    def __init__(self, late: Exception | None = None) -> None:
        self.future: Future[Any] = Future()
        self.timeouts: list[timedelta | None] = []
        self._late = late

    def wait(self, timeout: timedelta | None = None) -> bool:
        self.timeouts.append(timeout)
        if not self.future.done() and self._late is not None:
            raise self._late
        self.future.result(0)
        return True

    def get_future(self) -> Future[Any]:
        return self.future


class Stage:
    """A ``ManagedWork``. ``waiting`` counts current waiters, and ``finished`` counts calls of ``finish``."""

    def __init__(self, late: Exception | None = None, finish: Callable[[], None] | None = None) -> None:
        self.inner = PlainWork(late)
        self.errors: list[Exception] = []
        self.finished = 0
        self.waiting = 0
        self.waited = 0
        self.work = ManagedWork(
            self.inner,
            "buffers",
            timeout=MINUTE,
            finish=finish or self._finish,
            on_error=self.errors.append,
            waiting=self.wait,
        )

    def _finish(self) -> None:
        assert not self.work.get_future().done(), "nobody sees what is not finished"
        self.finished += 1

    def wait(self) -> AbstractContextManager[None]:
        @contextmanager
        def waiting() -> Iterator[None]:
            self.waiting += 1
            try:
                yield
            finally:
                self.waiting -= 1
                self.waited += 1

        return waiting()


def test_finish_runs_before_the_result_becomes_visible() -> None:
    stage = Stage()
    stage.inner.future.set_result("reduced")
    assert stage.work.wait()
    assert stage.work.get_future().result(0) == "buffers"
    assert (stage.finished, stage.waiting, stage.waited) == (1, 0, 0), "there was nothing to wait for"
    assert stage.errors == []


def test_waiting_on_the_future_counts_as_waiting_in_the_collective() -> None:
    stage = Stage()
    with pytest.raises(TimeoutErrors):
        stage.work.get_future().result(0)
    assert (stage.waiting, stage.waited) == (0, 1)
    stage.inner.future.set_result("reduced")
    stage.work.get_future().result()
    assert stage.waited == 1, "there is nothing to wait for"


def test_a_failure_is_reported_and_never_raised() -> None:
    stage = Stage()
    stage.inner.future.set_exception(ABORTED)
    assert stage.work.wait()
    assert set(stage.errors) == {ABORTED}
    assert stage.work.get_future().result(0) == "buffers", "as they were"
    assert stage.finished == 0
    assert stage.waiting == 0


@pytest.mark.parametrize("late", [CollectiveTimeout("too long", 1), RuntimeError("of the backend's own")])
def test_a_wait_that_takes_too_long_is_reported_while_the_work_is_still_in_flight(late: Exception) -> None:
    stage = Stage(late)
    assert stage.work.wait(NOTHING_S)
    assert stage.errors == [late]
    assert stage.work.get_future().result() == "buffers", "who waits for the future need not wait longer"
    stage.inner.future.set_exception(ABORTED)  # the abort that the report causes
    assert stage.work.get_future().result(0) == "buffers"


def test_every_wait_has_a_timeout() -> None:
    stage = Stage(late=CollectiveTimeout("too long", 1))
    assert stage.work.wait(timedelta(seconds=3))
    assert stage.inner.timeouts == [timedelta(seconds=3)]
    stage = Stage(late=CollectiveTimeout("too long", 1))
    assert stage.work.wait()
    assert stage.inner.timeouts == [MINUTE]
    stage = Stage(late=CollectiveTimeout("too long", 1))
    assert stage.work.get_future().result() == "buffers"
    assert stage.inner.timeouts == [MINUTE]


def test_a_float_timeout_is_rejected_without_failing_the_step() -> None:
    stage = Stage()
    with pytest.raises(UsageError, match=r"timeout is 3\.0.*timedelta"):
        stage.work.wait(3.0)  # type: ignore[arg-type]
    assert stage.errors == []


def test_a_wrapped_future_returns_its_default_on_timeout() -> None:
    stage, inner = Stage(), Future[str]()
    wrapped = WrappedFuture(
        inner, "default", timeout=NOTHING_S, on_error=stage.errors.append, waiting=stage.wait
    )
    assert wrapped.get_future().result() == "default"
    assert "no result after 0 s" in str(stage.errors)
    inner.set_result("late")
    assert wrapped.get_future().result() == "default"
    assert len(stage.errors) == 1


def test_an_error_in_finish_is_reported_and_completes_the_work() -> None:
    def broken() -> None:
        raise ValueError("output array is read-only")

    stage = Stage(finish=broken)
    stage.inner.future.set_result("reduced")
    assert stage.work.wait()
    assert "read-only" in str(stage.errors[0])


def test_canceled_work_is_reported_as_failed() -> None:
    stage = Stage()
    stage.inner.future.cancel()
    stage.inner.future.set_running_or_notify_cancel()
    assert stage.work.get_future().result(0) == "buffers"
    assert isinstance(stage.errors[0], CancelledError)


def test_completed_work_returns_its_value_immediately() -> None:
    work = CompletedWork("buffers")
    assert work.wait(NOTHING_S)
    assert work.get_future().result(0) == "buffers"


def test_divide_in_place_rounds_integers_down() -> None:
    floats, integers = np.array([3.0, 5.0]), np.array([3, -5])
    scaled([floats, integers], 2)
    assert floats.tolist() == [1.5, 2.5]
    assert integers.tolist() == [1, -3], "rounded down"
    scaled([floats], 1)
    assert floats.tolist() == [1.5, 2.5]


def test_fill_zeros_clears_buffers_in_place() -> None:
    buffers = [np.ones((2, 2)), np.ones(())]
    zeroed(buffers)
    assert not any(buffer.any() for buffer in buffers)


class Op(Enum):
    """An enum with named members, like torch's ``ReduceOp``."""

    AVG = 1


def test_the_nonfinite_check_covers_both_parts_of_complex_buffers() -> None:
    buffers = [np.ones(1, np.int32), np.array([complex(1, np.inf)])]
    assert [is_finite(part) for part in floating(buffers)] == [True, False]


def test_op_name_normalizes_strings_and_enum_members() -> None:
    assert [op_name(op) for op in ("avg", "MAX", Op.AVG, None, 3)] == ["avg", "max", "avg", None, 3]


def test_writable_view_detaches_tensors() -> None:
    class Tensor:
        def detach(self) -> str:
            return "detached"

    array = np.zeros(1)
    assert changeable(array) is array
    assert changeable(Tensor()) == "detached"


def test_a_process_group_can_convert_futures_to_its_own_type() -> None:
    def convert(future: Future[Any], value: Any) -> Any:
        return ("torch's", future.result(0), value)

    assert CompletedWork(3, convert).get_future() == ("torch's", 3, 3)


def test_wrapped_future_supports_futures_with_a_value_method() -> None:
    class Inner:
        def add_done_callback(self, callback: Callable[[Any], None]) -> None:
            callback(self)

        def value(self) -> int:
            return 7

    errors: list[Exception] = []
    wrapped = WrappedFuture(Inner(), 0, timeout=MINUTE, on_error=errors.append, waiting=nullcontext)
    assert wrapped.get_future().result(0) == 7 and not errors
