"""Work handles for the training loop. Their ``wait`` methods have a timeout and never raise.

Errors within a step go to the Manager, and ``should_commit`` returns False. The training loop therefore needs
no error handling around each collective. A failed operation leaves the buffers unchanged, unless the caller
passed ``on_lost``, a callback that replaces them.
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

from procguard.client.checkpoint.shards import local
from procguard.client.step.process_group import Work
from procguard.errors import UsageError, without_frames

ConvertFuture = Callable[[Future[Any], Any], Any]
"""Converts a future to the process group's future type. The second argument is an example of its result."""


def unconverted(future: Future[Any], value: Any) -> Any:
    """The ``ConvertFuture`` for a process group without its own future type."""
    return future


class CompletedWork:
    """The work of a collective that was skipped, because it is unnecessary or the step has failed."""

    def __init__(self, value: Any, convert: ConvertFuture = unconverted) -> None:
        self._value = value
        self._convert = convert

    def wait(self, timeout: timedelta | None = None) -> bool:
        return True

    def synchronize(self) -> None:
        """Do nothing, because no operation is pending."""

    def give_up(self, error: Exception) -> None:
        """Do nothing, because no operation is pending."""

    def get_future(self) -> Any:
        future: Future[Any] = Future()
        future.set_result(self._value)
        return self._convert(future, self._value)


class AwaitedFuture(Future[Any], ABC):
    """A future that never fails and has bounded waits.

    It marks the time that a thread waits for it, so that this time is not measured as the step's computation.

    One object serves as both the work handle and its future. Two objects would form a reference cycle, which
    keeps the buffers alive until the garbage collector runs. Large buffers do not make the collector run
    sooner, because it counts objects and not bytes.

    Args:
        timeout: the default for ``wait``.
        waiting: a context manager that each thread enters while it waits.
    """

    def __init__(self, timeout: timedelta, waiting: Callable[[], AbstractContextManager[None]]) -> None:
        super().__init__()
        self._timeout = timeout
        self._waiting = waiting

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Block until the future is resolved. As in torchft, return True even after a failure."""
        limit = self._timeout if timeout is None else require_timedelta("timeout", timeout)
        if self._is_pending():
            limit = self._await_own_device(limit)
            with self._waiting():
                self._await(limit)
        return True

    def result(self, timeout: float | None = None) -> Any:
        """Return the value. ``timeout`` is in seconds; without it, this blocks like ``wait``."""
        if not self.done() and timeout is None:
            self.wait()
        if self.done():
            return super().result()
        with self._waiting():
            return super().result(timeout)

    def get_future(self) -> Any:
        """Return this future. Time spent in its ``result`` does not count as computation."""
        return self

    def _is_pending(self) -> bool:
        """Return whether ``wait`` has anything left to do."""
        return not self.done()

    def _await_own_device(self, limit: timedelta) -> timedelta:
        """Wait for the kernels queued on this rank's own GPU, and return what is left of ``limit``.

        Unlike the wait for peers, this time counts as computation.
        """
        return limit

    @abstractmethod
    def _await(self, limit: timedelta) -> None:
        """Block until the future is resolved. If ``limit`` expires, fail the step and resolve the future."""

    def _settle(self, value: Any) -> None:
        """Set the result unless it is already set, because completion can race with the timeout."""
        with suppress(InvalidStateError):
            self.set_result(value)


class WrappedFuture(AwaitedFuture):
    """A user's future that a step waits for.

    Args:
        inner: a ``concurrent.futures`` or ``torch.futures`` future.
        default: the result if ``inner`` fails or times out.
        timeout: the default for ``wait``.
        on_error: called with the error.
        waiting: a context manager that each thread enters while it waits.
    """

    def __init__(
        self,
        inner: Any,
        default: Any,
        *,
        timeout: timedelta,
        on_error: Callable[[Exception], None],
        waiting: Callable[[], AbstractContextManager[None]],
    ) -> None:
        super().__init__(timeout, waiting)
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
        result, error = _outcome(inner)
        if error is None:
            self._settle(result)
        else:
            self._use_default(error)

    def _use_default(self, error: Exception) -> None:
        if not self.done():
            self._on_error(error)
            self._settle(self._default)


class ManagedWork(AwaitedFuture):
    """A pending collective that reports its failure to the Manager instead of raising.

    Args:
        timeout: the default for ``wait``.
        finish: runs after success, before the result is visible, for example to turn a sum into an average.
        on_error: called with the error.
        on_lost: allocates new buffers. It is for a collective that runs directly on the caller's buffers,
            and so may keep writing to them after it fails. Called once after a failure, on the waiting
            thread, before ``wait`` returns.
        waiting: a context manager that each thread enters while it waits.
        convert: converts the future that ``get_future`` returns.
    """

    def __init__(
        self,
        work: Work,
        value: Any,
        *,
        timeout: timedelta,
        finish: Callable[[], None] | None,
        on_error: Callable[[Exception], None],
        waiting: Callable[[], AbstractContextManager[None]],
        convert: ConvertFuture = unconverted,
        on_lost: Callable[[], None] | None = None,
    ) -> None:
        super().__init__(timeout, waiting)
        self._work: Work | None = work  # cleared on completion to break a reference cycle
        self._value = value
        self._finish = finish
        self._on_error = on_error
        self._on_lost = on_lost
        self._has_failed = False
        self._convert = convert
        work.get_future().add_done_callback(self._completed)

    def get_future(self) -> Any:
        """Return a future of the buffers, which are unchanged after a failure unless ``on_lost`` is set.

        Time spent in its ``result`` counts as a wait in the collective, not as computation.
        """
        return self._convert(self, self._value)

    def synchronize(self) -> None:
        """Make the current CUDA stream wait for the operation, without blocking the host.

        Falls back to ``wait`` if there is no stream, or if ``finish`` is set.
        """
        synchronize = getattr(self._work, "synchronize", None)
        if self._finish is not None or synchronize is None or not synchronize():
            self.wait()

    def give_up(self, error: Exception) -> None:
        """Fail the work and its step, unless it has already completed."""
        if not self.done():
            self._fail(error)

    def _is_pending(self) -> bool:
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
            on_lost, self._on_lost = self._on_lost, None
            if on_lost is not None:
                on_lost()

    def _completed(self, inner: Future[Any]) -> None:
        _, error = _outcome(inner, needs_result=False)
        if error is None and self._finish is not None:
            try:
                self._finish()
            except Exception as raised:  # noqa: BLE001  # dividing the buffers for an average can fail
                error = without_frames(raised)
        if error is not None:
            self._fail(error)
        self._settle(self._value)
        self._work = None

    def _fail(self, error: Exception) -> None:
        self._has_failed = True
        self._on_error(error)
        self._settle(self._value)


def _outcome(settled: Any, *, needs_result: bool = True) -> tuple[Any, Exception | None]:
    """Return the ``(result, error)`` of a completed ``concurrent.futures`` or torch future."""
    try:
        if hasattr(settled, "value"):  # a torch future
            return settled.value(), None
        error = settled.exception()  # raising it would add these frames to its traceback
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
        except (TypeError, RuntimeError):  # integer buffers, in NumPy and torch respectively
            buffer //= divisor  # noqa: PLW2901


def writable_view(buffer: Any) -> Any:
    """Return an array as is, or a detached view of a tensor's local shard for in-place changes."""
    return local(buffer).detach() if hasattr(buffer, "detach") else buffer


def op_name(op: Any) -> Any:
    """Return the lowercase name of a string or ``ReduceOp``, and any other value unchanged."""
    name = op if isinstance(op, str) else getattr(op, "name", None)
    return name.lower() if isinstance(name, str) else op


def fill_zeros(buffers: Sequence[Any]) -> None:
    """Fill the buffers with zeros, which is what a nonparticipating replica contributes."""
    for buffer in buffers:
        buffer[...] = 0


def require_timedelta(what: str, value: Any) -> timedelta:
    """Return ``value`` if it is a ``timedelta``. Otherwise raise ``UsageError``: a number has no unit."""
    if not isinstance(value, timedelta):
        raise UsageError(f"{what} is {value!r}; use a timedelta, such as timedelta(seconds=60)")
    return value


def positive(what: str, value: Any) -> timedelta:
    """Return ``value`` if it is a positive ``timedelta``. Otherwise raise ``UsageError``."""
    if not isinstance(value, timedelta) or value <= timedelta(0):
        raise UsageError(f"{what} is {value!r}; use a timedelta above 0, such as timedelta(seconds=60)")
    return value


def positive_or(default: timedelta, what: str, value: Any) -> timedelta:
    """Return ``default`` if ``value`` is None, and otherwise validate it with ``positive``."""
    return default if value is None else positive(what, value)


def floating(buffers: Sequence[Any]) -> list[Any]:
    """Return the floating-point buffers, and the real and imaginary parts of the complex ones."""
    kinds = [(buffer, str(getattr(buffer, "dtype", ""))) for buffer in buffers]
    parts = [part for buffer, kind in kinds if "complex" in kind for part in (buffer.real, buffer.imag)]
    return [buffer for buffer, kind in kinds if "float" in kind] + parts


def is_finite(buffer: Any) -> bool:
    """Return whether all elements are finite."""
    if hasattr(buffer, "isfinite"):  # a tensor: check the elements only if the sum is not finite
        return math.isfinite(buffer.sum()) or bool(buffer.isfinite().all())
    return math.isfinite(buffer.max(initial=0)) and math.isfinite(buffer.min(initial=0))


def counter_like(buffer: Any, value: int) -> Any:
    """Return ``value`` as a one-element float32 array or tensor, like ``buffer`` and on its device."""
    if hasattr(buffer, "new_full"):
        return buffer.new_full((1,), value).float()
    return buffer.flat[:0].astype("float32").sum(keepdims=True, initial=value)
