"""Collectives as the train loop sees them: they end in time, and they never raise.

An error inside a step is the Manager's to know (``should_commit`` says False), not something that each train
loop has to catch around each gradient. A failed operation leaves the buffers as they were.
"""

from __future__ import annotations

import concurrent.futures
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
"""The same as a future of the kind that the users of a process group know; of what it holds, an example."""


def unconverted(future: Future[Any], value: Any) -> Any:
    """Of a process group that has no futures of its own."""
    return future


class CompletedWork:
    """A collective that need not be done, or cannot be."""

    def __init__(self, value: Any, convert: ConvertFuture = unconverted) -> None:
        self._value = value
        self._convert = convert

    def wait(self, timeout: timedelta | None = None) -> bool:
        return True

    def synchronize(self) -> None:
        """There is nothing to come after."""

    def give_up(self, error: Exception) -> None:
        """There is nothing to give up."""

    def get_future(self) -> Any:
        future: Future[Any] = Future()
        future.set_result(self._value)
        return self._convert(future, self._value)


class AwaitedFuture(Future[Any], ABC):
    """A future that never fails, whose wait has an end, and of which it shows that somebody waits for it.

    It is the work and its future in one. Two objects would hold each other, and with them the buffers, until
    the cyclic collector happens to run; and that one counts objects, not gigabytes.

    Args:
        timeout: of a wait that names none.
        waiting: entered by each thread for as long as it waits here.
    """

    def __init__(self, timeout: timedelta, waiting: Callable[[], AbstractContextManager[None]]) -> None:
        super().__init__()
        self._timeout = timeout
        self._waiting = waiting

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Return when it is settled: True, whatever became of it, as torchft has it."""
        limit = self._timeout if timeout is None else a_timedelta("timeout", timeout)
        if self._is_under_way():
            limit = self._await_own_device(limit)
            with self._waiting():
                self._await(limit)
        return True

    def result(self, timeout: float | None = None) -> Any:
        """The value. Without ``timeout``, in seconds, it waits as ``wait`` does."""
        if not self.done() and timeout is None:
            self.wait()
        if self.done():
            return super().result()
        with self._waiting():
            return super().result(timeout)

    def get_future(self) -> Any:
        """Of the value. Who waits for its ``result`` is not taken for a trainer that computes."""
        return self

    def _is_under_way(self) -> bool:
        """Whether there is anything left to wait for, or to do."""
        return not self.done()

    def _await_own_device(self, limit: timedelta) -> timedelta:
        """Do the part of a wait that counts as computation, and return what is left of ``limit``."""
        return limit

    @abstractmethod
    def _await(self, limit: timedelta) -> None:
        """Return when it is settled; settle it, after ``limit`` at the latest."""

    def _settle(self, value: Any) -> None:
        """Give it its result, unless it has one: a late completion and a timeout may meet."""
        with suppress(InvalidStateError):
            self.set_result(value)


class WrappedFuture(AwaitedFuture):
    """Something of the user's own that a step waits for.

    Args:
        inner: the user's, of ``concurrent.futures`` or of ``torch.futures``.
        default: stands for its result where it fails, or takes too long.
        timeout: of a wait that names none.
        on_error: told of the failure.
        waiting: entered by each thread for as long as it waits here.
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
        except concurrent.futures.TimeoutError:  # of Python 3.10 not the built-in one
            self._give_up(TimeoutError(f"a wrapped future has no result after {limit.total_seconds():g} s"))

    def _completed(self, inner: Any) -> None:
        result, error = _outcome(inner)
        if error is None:
            self._settle(result)
        else:
            self._give_up(error)

    def _give_up(self, error: Exception) -> None:
        if not self.done():
            self._on_error(error)
            self._settle(self._default)


class ManagedWork(AwaitedFuture):
    """A collective in flight, on whose failure the Manager is told and the buffers are left alone.

    Args:
        timeout: of a wait that names none.
        finish: applied to the buffers after success, before anyone sees them: the division of an average;
            None: nothing is left to do.
        on_error: told of the failure.
        on_lost: for a collective that works on the buffers themselves. Called once after a failure, by the
            thread that waits, before its ``wait`` returns.
        waiting: entered by each thread for as long as it waits here.
        convert: gives out the future.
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
        self._work: Work | None = work  # None once it has ended: the two would hold each other
        self._value = value
        self._finish = finish
        self._on_error = on_error
        self._on_lost = on_lost
        self._has_failed = False
        self._convert = convert
        work.get_future().add_done_callback(self._completed)

    def get_future(self) -> Any:
        """A future of the buffers, reduced or, after a failure, as they were. Who waits for its ``result``
        waits in the collective, and is not taken for a trainer that computes."""
        return self._convert(self, self._value)

    def synchronize(self) -> None:
        """Let what the current CUDA stream does from now on come after the operation; the host does not wait.
        Where there is no stream this is ``wait``."""
        synchronize = getattr(self._work, "synchronize", None)
        if self._finish is not None or synchronize is None or not synchronize():
            self.wait()

    def give_up(self, error: Exception) -> None:
        """Fail it, and the step it belongs to, as the caller has no use for it any more."""
        if not self.done():
            self._fail(error)

    def _is_under_way(self) -> bool:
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
        except Exception as error:  # noqa: BLE001  # the backend's; the step fails, and the Manager says why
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
            except Exception as refused:  # noqa: BLE001  # buffers that cannot be divided
                error = without_frames(refused)
        if error is not None:
            self._fail(error)
        self._settle(self._value)
        self._work = None

    def _fail(self, error: Exception) -> None:
        self._has_failed = True
        self._on_error(error)
        self._settle(self._value)


def _outcome(settled: Any, *, needs_result: bool = True) -> tuple[Any, Exception | None]:
    """The result of a future, of ``concurrent.futures`` or of torch, or what it failed with."""
    try:
        if hasattr(settled, "value"):  # torch's word for it
            return settled.value(), None
        error = settled.exception()  # not raised here, where it would take our frames along
    except (Exception, concurrent.futures.CancelledError) as raised:  # noqa: BLE001  # whatever the user's work raises
        return None, without_frames(raised)
    if error is None:
        return (settled.result() if needs_result else None), None
    return None, error if isinstance(error, Exception) else RuntimeError(repr(error))


def scaled(buffers: Sequence[Any], divisor: int) -> None:
    """Divide in place, integers rounded down; works for arrays and tensors alike."""
    if divisor == 1:
        return
    for buffer in buffers:
        try:
            buffer /= divisor  # noqa: PLW2901  # in place
        except (TypeError, RuntimeError):  # integers: in numpy's words, and in torch's
            buffer //= divisor  # noqa: PLW2901


def changeable(buffer: Any) -> Any:
    """The same memory; of a tensor that autograd watches, as one that may be changed in place."""
    return local(buffer).detach() if hasattr(buffer, "detach") else buffer


def op_name(op: Any) -> Any:
    """``avg`` of ``"avg"`` and of torch's ``ReduceOp.AVG``; what is neither, as it is."""
    name = op if isinstance(op, str) else getattr(op, "name", None)
    return name.lower() if isinstance(name, str) else op


def zeroed(buffers: Sequence[Any]) -> None:
    """Set to zero in place: what a replica contributes whose state is not right yet."""
    for buffer in buffers:
        buffer[...] = 0


def a_timedelta(what: str, value: Any) -> timedelta:
    """Raises ``UsageError`` for seconds given as a number, which say no unit."""
    if not isinstance(value, timedelta):
        raise UsageError(f"{what} is {value!r}; use a timedelta, such as timedelta(seconds=60)")
    return value


def positive(what: str, value: Any) -> timedelta:
    """Raises ``UsageError`` unless it is a ``timedelta`` above 0."""
    if not isinstance(value, timedelta) or value <= timedelta(0):
        raise UsageError(f"{what} is {value!r}; use a timedelta above 0, such as timedelta(seconds=60)")
    return value


def positive_or(default: timedelta, what: str, value: Any) -> timedelta:
    """The default for None."""
    return default if value is None else positive(what, value)
