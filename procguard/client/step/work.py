"""Work handles for collectives whose ``wait`` has a timeout and never raises.

An error is reported to the Manager instead, and its ``should_commit`` returns False. The training loop
therefore needs no error handling around each collective.
"""

from __future__ import annotations

import concurrent.futures
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import AbstractContextManager, suppress
from datetime import timedelta
from typing import Any

from procguard.arrays.dtensors import local
from procguard.client.step.process_group import Work
from procguard.errors import UsageError, without_frames

ConvertFuture = Callable[[Future[Any], Any], Any]
"""Converts a future to the backend's future type. See ``ProcessGroup.foreign_future``."""


def no_conversion(future: Future[Any], value: Any) -> Any:
    return future


class CompletedWork:
    """The handle for a collective that was skipped, because it is unnecessary or the step has failed."""

    def __init__(self, value: Any, convert: ConvertFuture = no_conversion) -> None:
        self._value = value
        self._convert = convert

    def wait(self, timeout: timedelta | None = None) -> bool:
        return True

    def synchronize(self) -> None:
        """Do nothing."""

    def give_up(self, error: Exception) -> None:
        """Do nothing."""

    def get_future(self) -> Any:
        future: Future[Any] = Future()
        future.set_result(self._value)
        return self._convert(future, self._value)


class AwaitedFuture(Future[Any], ABC):
    """A future that always resolves to a value, even after a failure, and never blocks indefinitely.

    One object serves as both the work handle and its future. A separate handle and future would refer to each
    other, and that cycle would keep large buffers alive until the next garbage collection.

    Args:
        timeout: the default for ``wait``.
        wait_context: entered while a thread is blocked, so that the wait is not counted as compute time.
    """

    def __init__(self, timeout: timedelta, wait_context: Callable[[], AbstractContextManager[None]]) -> None:
        super().__init__()
        self._timeout = timeout
        self._wait_context = wait_context

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Block until the future is resolved. As in torchft, return True even after a failure."""
        limit = self._timeout if timeout is None else require_timedelta("timeout", timeout)
        if self._is_pending():
            limit = self._await_own_device(limit)
            with self._wait_context():
                self._await(limit)
        return True

    def result(self, timeout: float | None = None) -> Any:
        """Return the value. ``timeout`` is in seconds; without it, this blocks like ``wait``."""
        if not self.done() and timeout is None:
            self.wait()
        if self.done():
            return super().result()
        with self._wait_context():
            return super().result(timeout)

    def get_future(self) -> Any:
        return self

    def _is_pending(self) -> bool:
        return not self.done()

    def _await_own_device(self, limit: timedelta) -> timedelta:
        """Wait for this rank's queued GPU kernels, which count as compute time.

        Returns the time remaining.
        """
        return limit

    @abstractmethod
    def _await(self, limit: timedelta) -> None:
        """Block until the future is resolved. If ``limit`` expires, fail the step and resolve the future."""

    def _set_result_once(self, value: Any) -> None:
        """Ignore a second result, because completion can race with the timeout."""
        with suppress(InvalidStateError):
            self.set_result(value)


class WrappedFuture(AwaitedFuture):
    """Wraps a ``concurrent.futures`` or torch future. On error or timeout, resolves to ``default``."""

    def __init__(
        self,
        inner: Any,
        default: Any,
        *,
        timeout: timedelta,
        on_error: Callable[[Exception], None],
        wait_context: Callable[[], AbstractContextManager[None]],
    ) -> None:
        super().__init__(timeout, wait_context)
        self._default = default
        self._on_error = on_error
        inner.add_done_callback(self._completed)

    def _await(self, limit: timedelta) -> None:
        try:
            Future.result(self, limit.total_seconds())
        except concurrent.futures.TimeoutError:  # differs from the built-in TimeoutError in Python 3.10
            self._use_default(
                TimeoutError(f"a wrapped future has no result after {limit.total_seconds():g} s")
            )

    def _completed(self, inner: Any) -> None:
        result, error = _result_and_error(inner)
        if error is None:
            self._set_result_once(result)
        else:
            self._use_default(error)

    def _use_default(self, error: Exception) -> None:
        if not self.done():
            self._on_error(error)
            self._set_result_once(self._default)


class ManagedWork(AwaitedFuture):
    """A pending collective that reports its failure to ``on_error`` instead of raising.

    Args:
        finish: post-processing on success, such as dividing a sum. Runs before the future resolves.
        replace_buffers: allocates new buffers after a failure, because a failed in-place collective may keep
            writing to the old ones. Called once, on the waiting thread, before ``wait`` returns.
    """

    def __init__(
        self,
        work: Work,
        value: Any,
        *,
        timeout: timedelta,
        finish: Callable[[], None] | None,
        on_error: Callable[[Exception], None],
        wait_context: Callable[[], AbstractContextManager[None]],
        convert: ConvertFuture = no_conversion,
        replace_buffers: Callable[[], None] | None = None,
    ) -> None:
        super().__init__(timeout, wait_context)
        self._work: Work | None = work  # cleared on completion to break a reference cycle
        self._value = value
        self._finish = finish
        self._on_error = on_error
        self._replace_buffers = replace_buffers
        self._has_failed = False
        self._convert = convert
        self._converted: list[Any] = []
        work.get_future().add_done_callback(self._completed)

    def get_future(self) -> Any:
        """Return a future that resolves to the buffers, even after a failure."""
        future = self._convert(self, self._value)
        if hasattr(future, "await_callbacks"):
            self._converted.append(future)
        return future

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Also wait for the callbacks of ``get_future().then()``, which may write results, as in torchft."""
        super().wait(timeout)
        for future in self._converted:
            future.await_callbacks((timeout or self._timeout).total_seconds())
        return True

    def synchronize(self) -> None:
        """Make the current CUDA stream wait for the operation, without blocking the host.

        Falls back to ``wait`` if there is no stream, or if ``finish`` is set.
        """
        synchronize = getattr(self._work, "synchronize", None)
        if self._finish is not None or synchronize is None or not synchronize():
            self.wait()

    def give_up(self, error: Exception) -> None:
        """Fail the collective and the current step, unless the collective has already completed."""
        if not self.done():
            self._fail(error)

    def _is_pending(self) -> bool:
        # Failed work counts as pending, so that ``_await`` replaces the buffers on the waiting thread.
        return (self._work is not None and not self.done()) or self._has_failed

    def _await_own_device(self, limit: timedelta) -> timedelta:
        wait_for_device = getattr(self._work, "wait_for_device", None)
        return limit if wait_for_device is None else wait_for_device(limit)

    def _await(self, limit: timedelta) -> None:
        work = self._work
        try:
            if work is not None:
                work.wait(limit)
            Future.result(self)
        except Exception as error:  # noqa: BLE001 - any backend error fails the step
            self._fail(without_frames(error))
        if self._has_failed:
            replace_buffers, self._replace_buffers = self._replace_buffers, None
            if replace_buffers is not None:
                replace_buffers()

    def _completed(self, inner: Future[Any]) -> None:
        _, error = _result_and_error(inner, needs_result=False)
        if error is None and self._finish is not None:
            try:
                self._finish()
            except Exception as raised:  # noqa: BLE001 - an error in finish() fails the step
                error = without_frames(raised)
        if error is not None:
            self._fail(error)
        self._set_result_once(self._value)
        self._work = None

    def _fail(self, error: Exception) -> None:
        self._has_failed = True
        self._on_error(error)
        self._set_result_once(self._value)


def _result_and_error(settled: Any, *, needs_result: bool = True) -> tuple[Any, Exception | None]:
    try:
        if hasattr(settled, "value"):  # a torch future
            return settled.value(), None
        error = settled.exception()  # result() would re-raise the error and extend its traceback
    except (Exception, concurrent.futures.CancelledError) as raised:  # noqa: BLE001 - user code
        return None, without_frames(raised)
    if error is None:
        return (settled.result() if needs_result else None), None
    return None, error if isinstance(error, Exception) else RuntimeError(repr(error))


def divide_in_place(buffers: Sequence[Any], divisor: int) -> None:
    """Divide arrays or tensors in place, rounding integers down."""
    if divisor == 1:
        return
    for buffer in buffers:
        try:
            buffer /= divisor  # noqa: PLW2901  # in place
        except (TypeError, RuntimeError):  # NumPy and torch reject true division of integers in place
            buffer //= divisor  # noqa: PLW2901


def writable_view(buffer: Any) -> Any:
    """Return a detached view of a tensor's local shard, for in-place updates. Arrays are returned as is."""
    return local(buffer).detach() if hasattr(buffer, "detach") else buffer


def op_name(op: Any) -> Any:
    """Return the lowercase name of a string or ``ReduceOp``, and any other value unchanged."""
    name = op if isinstance(op, str) else getattr(op, "name", None)
    return name.lower() if isinstance(name, str) else op


def fill_zeros(buffers: Sequence[Any]) -> None:
    for buffer in buffers:
        buffer[...] = 0


def require_timedelta(name: str, value: Any) -> timedelta:
    """Raise ``UsageError`` unless ``value`` is a ``timedelta``. Plain numbers have an ambiguous unit."""
    if not isinstance(value, timedelta):
        raise UsageError(f"{name} is {value!r}; use a timedelta, such as timedelta(seconds=60)")
    return value


def require_positive_timedelta(name: str, value: Any) -> timedelta:
    if not isinstance(value, timedelta) or value <= timedelta(0):
        raise UsageError(f"{name} is {value!r}; use a timedelta above 0, such as timedelta(seconds=60)")
    return value


def timeout_or_default(default: timedelta, name: str, value: Any) -> timedelta:
    return default if value is None else require_positive_timedelta(name, value)


def floating_point_views(buffers: Sequence[Any]) -> list[Any]:
    """Return the floating-point buffers, and the real and imaginary parts of the complex ones."""
    kinds = [(buffer, str(getattr(buffer, "dtype", ""))) for buffer in buffers]
    parts = [part for buffer, kind in kinds if "complex" in kind for part in (buffer.real, buffer.imag)]
    return [buffer for buffer, kind in kinds if "float" in kind] + parts


def is_finite(buffer: Any) -> bool:
    if hasattr(buffer, "isfinite"):  # for tensors, a finite sum avoids the elementwise check
        return math.isfinite(buffer.sum()) or bool(buffer.isfinite().all())
    return math.isfinite(buffer.max(initial=0)) and math.isfinite(buffer.min(initial=0))


def counter_like(buffer: Any, value: int) -> Any:
    """Return a one-element float32 array or tensor holding ``value``, on the same device as ``buffer``."""
    if hasattr(buffer, "new_full"):
        return buffer.new_full((1,), value).float()
    # The sum of no elements is ``initial``. This creates the array without importing NumPy.
    return buffer.flat[:0].astype("float32").sum(keepdims=True, initial=value)
