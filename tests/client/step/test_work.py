"""The ``Work`` and future wrappers that the Manager returns for collectives, and their buffer helpers.

``ManagedWork`` wraps a backend's work object, and ``WrappedFuture`` wraps a user's future. Both apply a
timeout to every wait, and pass failures to an error callback instead of raising them. The finish callback
post-processes the buffers of a successful collective, for example by averaging them.
"""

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
    divide_in_place,
    fill_zeros,
    floating_point_views,
    is_finite,
    op_name,
    writable_view,
)
from procguard.errors import CollectiveAborted, CollectiveTimeout, UsageError

ABORTED = CollectiveAborted("quorum 1 was aborted", 1)
ZERO = timedelta(0)
MINUTE = timedelta(seconds=60)
TimeoutErrors = (TimeoutError, concurrent.futures.TimeoutError)  # these are distinct classes in Python 3.10


class PlainWork:
    """A fake backend work object whose ``wait()`` raises the given error while the work is incomplete."""

    def __init__(self, wait_error: Exception | None = None) -> None:
        self.future: Future[Any] = Future()
        self.timeouts: list[timedelta | None] = []
        self._late = wait_error

    def wait(self, timeout: timedelta | None = None) -> bool:
        self.timeouts.append(timeout)
        if not self.future.done() and self._late is not None:
            raise self._late
        self.future.result(0)
        return True

    def get_future(self) -> Future[Any]:
        return self.future


class Harness:
    """A ``ManagedWork``. ``waiting`` counts current waiters, and ``finished`` counts calls of ``finish``."""

    def __init__(self, wait_error: Exception | None = None, finish: Callable[[], None] | None = None) -> None:
        self.inner = PlainWork(wait_error)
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
            wait_context=self.wait,
        )

    def _finish(self) -> None:
        assert not self.work.get_future().done(), "the result must not be visible before finish"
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


def test_the_finish_callback_runs_before_the_result_becomes_visible() -> None:
    harness = Harness()
    harness.inner.future.set_result("reduced")
    assert harness.work.wait()
    assert harness.work.get_future().result(0) == "buffers"
    assert (harness.finished, harness.waiting, harness.waited) == (1, 0, 0), "there was nothing to wait for"
    assert harness.errors == []


def test_waiting_on_the_future_of_incomplete_work_enters_the_wait_context_manager() -> None:
    """The Manager uses this context manager to report that it is blocked in a collective."""
    harness = Harness()
    with pytest.raises(TimeoutErrors):
        harness.work.get_future().result(0)
    assert (harness.waiting, harness.waited) == (0, 1)
    harness.inner.future.set_result("reduced")
    harness.work.get_future().result()
    assert harness.waited == 1, "there is nothing to wait for"


def test_a_failed_collective_is_passed_to_the_error_callback_and_wait_does_not_raise() -> None:
    harness = Harness()
    harness.inner.future.set_exception(ABORTED)
    assert harness.work.wait()
    assert set(harness.errors) == {ABORTED}
    assert harness.work.get_future().result(0) == "buffers", "the buffers are unchanged"
    assert harness.finished == 0
    assert harness.waiting == 0


@pytest.mark.parametrize("wait_error", [CollectiveTimeout("too long", 1), RuntimeError("backend error")])
def test_an_error_from_waiting_on_incomplete_work_is_reported_and_the_future_still_resolves(
    wait_error: Exception,
) -> None:
    harness = Harness(wait_error)
    assert harness.work.wait(ZERO)
    assert harness.errors == [wait_error]
    assert harness.work.get_future().result() == "buffers", "the future resolves after the timeout"
    # In real use, the reported error makes the Manager abort the collective
    harness.inner.future.set_exception(ABORTED)
    assert harness.work.get_future().result(0) == "buffers"


def test_waits_on_the_work_or_its_future_pass_the_given_or_default_timeout_to_the_backend() -> None:
    harness = Harness(wait_error=CollectiveTimeout("too long", 1))
    assert harness.work.wait(timedelta(seconds=3))
    assert harness.inner.timeouts == [timedelta(seconds=3)]
    harness = Harness(wait_error=CollectiveTimeout("too long", 1))
    assert harness.work.wait()
    assert harness.inner.timeouts == [MINUTE]
    harness = Harness(wait_error=CollectiveTimeout("too long", 1))
    assert harness.work.get_future().result() == "buffers"
    assert harness.inner.timeouts == [MINUTE]


def test_wait_raises_usage_error_for_a_float_timeout_without_calling_the_error_callback() -> None:
    harness = Harness()
    with pytest.raises(UsageError, match=r"timeout is 3\.0.*timedelta"):
        harness.work.wait(3.0)  # type: ignore[arg-type]
    assert harness.errors == []


def test_a_wrapped_future_returns_its_default_on_timeout() -> None:
    harness, inner = Harness(), Future[str]()
    wrapped = WrappedFuture(
        inner, "default", timeout=ZERO, on_error=harness.errors.append, wait_context=harness.wait
    )
    assert wrapped.get_future().result() == "default"
    assert "no result after 0 s" in str(harness.errors)
    inner.set_result("late")
    assert wrapped.get_future().result() == "default"
    assert len(harness.errors) == 1


def test_an_error_in_the_finish_callback_is_reported_and_the_work_completes() -> None:
    def failing_finish_callback() -> None:
        raise ValueError("output array is read-only")

    harness = Harness(finish=failing_finish_callback)
    harness.inner.future.set_result("reduced")
    assert harness.work.wait()
    assert "read-only" in str(harness.errors[0])


def test_canceled_backend_work_is_passed_to_the_error_callback_and_the_future_still_resolves() -> None:
    harness = Harness()
    harness.inner.future.cancel()
    harness.inner.future.set_running_or_notify_cancel()
    assert harness.work.get_future().result(0) == "buffers"
    assert isinstance(harness.errors[0], CancelledError)


def test_completed_work_returns_its_value_immediately() -> None:
    work = CompletedWork("buffers")
    assert work.wait(ZERO)
    assert work.get_future().result(0) == "buffers"


def test_divide_in_place_divides_floats_exactly_and_rounds_integers_down() -> None:
    floats, integers = np.array([3.0, 5.0]), np.array([3, -5])
    divide_in_place([floats, integers], 2)
    assert floats.tolist() == [1.5, 2.5]
    assert integers.tolist() == [1, -3], "rounded down"
    divide_in_place([floats], 1)
    assert floats.tolist() == [1.5, 2.5]


def test_fill_zeros_clears_buffers_in_place() -> None:
    buffers = [np.ones((2, 2)), np.ones(())]
    fill_zeros(buffers)
    assert not any(buffer.any() for buffer in buffers)


class Op(Enum):
    """An enum with named members, like torch's ``ReduceOp``."""

    AVG = 1


def test_the_finiteness_check_detects_infinity_in_the_imaginary_part_of_a_complex_buffer() -> None:
    buffers = [np.ones(1, np.int32), np.array([complex(1, np.inf)])]
    assert [is_finite(part) for part in floating_point_views(buffers)] == [True, False]


def test_op_name_converts_reduce_op_strings_and_enum_members_to_lowercase_names() -> None:
    assert [op_name(op) for op in ("avg", "MAX", Op.AVG, None, 3)] == ["avg", "max", "avg", None, 3]


def test_writable_view_detaches_a_tensor_and_returns_a_numpy_array_unchanged() -> None:
    class Tensor:
        def detach(self) -> str:
            return "detached"

    array = np.zeros(1)
    assert writable_view(array) is array
    assert writable_view(Tensor()) == "detached"


def test_get_future_applies_the_process_groups_converter_to_return_a_backend_specific_future() -> None:
    def convert(future: Future[Any], value: Any) -> Any:
        return ("torch's", future.result(0), value)

    assert CompletedWork(3, convert).get_future() == ("torch's", 3, 3)


def test_wrapped_future_accepts_a_torch_style_future_that_has_value_instead_of_result() -> None:
    class Inner:
        def add_done_callback(self, callback: Callable[[Any], None]) -> None:
            callback(self)

        def value(self) -> int:
            return 7

    errors: list[Exception] = []
    wrapped = WrappedFuture(Inner(), 0, timeout=MINUTE, on_error=errors.append, wait_context=nullcontext)
    assert wrapped.get_future().result(0) == 7 and not errors
