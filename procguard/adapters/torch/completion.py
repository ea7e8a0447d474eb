"""Detects when PyTorch collectives complete, and when a backend can be destroyed.

A Python thread waits for each operation in short intervals. PyTorch's callbacks are not used, because they
run on C++ threads that take the GIL, which aborts the process during interpreter shutdown ("terminate called
without an active exception"). That case is common here: the survivors of a failure exit together, and each
exit makes the other survivors' *abandoned* operations fail. An operation is abandoned if it is still pending
when its backend is closed.

A backend is kept alive until all its operations have completed, because its destructor waits for them (with
Gloo, up to the operation's timeout, even after ``abort``). During interpreter shutdown, no backend is
destroyed, and this module must not call a PyTorch function that releases the GIL.
"""

from __future__ import annotations

import atexit
import logging
import queue
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, NamedTuple

from procguard.errors import without_frames

WAIT_S = 0.05
"""The longest single wait inside PyTorch, which may delay interpreter shutdown."""
BRIEF_WAIT_S = 0.005
"""The timeout of ``wait_briefly``. It limits how long that function can delay an abort."""
POLL_S_MIN, POLL_S_MAX = 0.00005, 0.001
POLL_GROWTH = 1.2
"""The growth factor of the polling interval.

Polling adds at most a fifth to an operation's duration, and at most one millisecond.
"""
ABANDONED_POLL_S = 0.05
EXIT_TIMEOUT_S = 1.0
STALL_S = 1.0
"""How long a collective may run on a GPU before the rank is reported as waiting for its peers.

Shorter collectives are not reported, because they overlap with computation.
"""

_log = logging.getLogger(__name__)

OnComplete = Callable[[Exception | None], None]
"""Receives an operation's error, or None on success. Two threads may call it concurrently."""
Waiting = Callable[[], AbstractContextManager[None]]
"""Returns a context manager inside which the rank is reported as waiting for its peers. Thread-safe."""


class Operation(NamedTuple):
    """A collective that a backend has started."""

    has_ended: Callable[[], bool]
    """Whether the operation has completed or failed. Must not release the GIL."""
    problem: Callable[[], Exception | None]
    """Returns the error of a finished operation, or None."""
    on_complete: OnComplete
    is_free: Callable[[], bool]
    """Whether the backend has released the tensors. Must not release the GIL.

    An operation that has timed out counts as ended before the backend releases its tensors.
    """
    wait: Callable[[float], None]
    """Blocks until the operation finishes, for at most the given number of seconds."""
    is_on_device: Callable[[], bool] = lambda: False
    """Whether the GPU has reached the operation in its stream.

    From then on, any host call that waits for that GPU may block.
    """


class CompletionWatcher:
    """A thread that waits for the operations of one backend, in the order in which they started."""

    def __init__(
        self, name: str, on_start: Callable[[], None] = lambda: None, waiting: Waiting = nullcontext
    ) -> None:
        self._waiting = waiting
        self._launched: queue.SimpleQueue[Operation | None] = queue.SimpleQueue()
        self._is_closed = False
        self._launching = threading.Lock()
        self._abort: Callable[[], None] = _nothing
        threading.Thread(target=self._run, args=(on_start,), name=name, daemon=True).start()

    @contextmanager
    def launching(self) -> Iterator[None]:
        """Keep the backend alive during a block that starts an operation and passes it to ``add``.

        ``close`` can still abort the backend during the block.
        """
        with self._launching:
            if self._is_closed:
                raise RuntimeError("the backend was closed")
            yield

    def add(self, operation: Operation) -> None:
        """Have the watcher's thread call ``operation.on_complete`` when the operation finishes."""
        self._launched.put(operation)

    def close(self, abort: Callable[[], None]) -> None:
        """Stop reporting results, and call ``abort`` on the watcher's thread.

        ``abort`` is a bound method of the backend. Holding it keeps the backend alive until all operations
        have finished.
        """
        self._abort = abort
        self._is_closed = True
        self._launched.put(None)

    def _run(self, on_start: Callable[[], None]) -> None:
        on_start()
        left: list[Operation] = []
        while (operation := self._launched.get()) is not None:
            left = [each for each in left if not each.is_free()]
            if self._is_closed or not self._await(operation) or not operation.is_free():
                left.append(operation)
            del operation  # release its tensors before waiting for the next one
        with interpreter_exit.delay():
            try:
                self._abort()
            except Exception:  # noqa: BLE001  # a PyTorch error from a backend that is no longer used
                _log.debug("aborting a torch backend failed", exc_info=True)
        with self._launching:
            left += filter(None, [self._launched.get() for _ in range(self._launched.qsize())])
        held, self._abort = [self._abort], _nothing
        release_when(lambda: all(operation.is_free() for operation in left), held)

    def _await(self, operation: Operation) -> bool:
        """Wait for an operation and report its result. Return False if the backend was closed first."""
        has_ended = self._wait_until(operation, operation.is_on_device)
        stalls_at = time.monotonic() + STALL_S
        has_ended = has_ended or self._wait_until(operation, lambda: time.monotonic() > stalls_at)
        if not has_ended and not self._is_closed:
            with self._waiting():
                has_ended = self._wait_until(operation, lambda: False)
        if has_ended:
            _report_result(operation)
        return has_ended

    def _wait_until(self, operation: Operation, condition: Callable[[], bool]) -> bool:
        """Return True when the operation ends, or False when the condition holds or the backend is closed."""
        while not operation.has_ended():
            if self._is_closed or condition():
                return False
            with interpreter_exit.delay():
                operation.wait(WAIT_S)
        return True


def release_when(is_free: Callable[[], bool], held: list[Any]) -> None:
    """Block until ``is_free()`` reports that a backend's abandoned operations have ended, then destroy it.

    ``held`` contains the references that keep the backend alive. This function clears that list.
    """
    while not is_free():
        time.sleep(ABANDONED_POLL_S)
    with interpreter_exit.delay():
        held.clear()


def _report_result(operation: Operation) -> None:
    with interpreter_exit.delay():
        try:
            problem = operation.problem()
        except Exception as error:  # noqa: BLE001  # any PyTorch error means that the operation failed
            problem = without_frames(error)
        operation.on_complete(problem)


def wait_briefly(operation: Operation) -> None:
    """Wait briefly for an operation on the calling thread, and report its result if it finishes.

    PyTorch then wakes the thread that needs the result directly, rather than through the watcher's thread.
    """
    if not operation.has_ended():
        with interpreter_exit.delay():
            operation.wait(BRIEF_WAIT_S)
    if operation.has_ended():
        _report_result(operation)


def poll_until(has_ended: Callable[[], bool], timeout_s: float) -> None:
    """Poll ``has_ended`` at growing intervals, for at most ``timeout_s``."""
    deadline, pause_s = time.monotonic() + timeout_s, POLL_S_MIN
    while not has_ended() and time.monotonic() < deadline:
        time.sleep(pause_s)
        pause_s = min(pause_s * POLL_GROWTH, POLL_S_MAX)


class InterpreterExit:
    """Coordinates this adapter's threads with interpreter shutdown."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._is_exiting = False
        self._busy = 0
        self._callbacks: dict[Callable[[], None], None] = {}

    @contextmanager
    def delay(self) -> Iterator[None]:
        """Delay interpreter shutdown during the block, by at most ``EXIT_TIMEOUT_S``.

        If shutdown has already begun, the calling thread blocks until the process exits, which also keeps its
        objects from being destroyed.
        """
        with self._changed:
            is_too_late = self._is_exiting
            self._busy += not is_too_late
        if is_too_late:
            threading.Event().wait()
        try:
            yield
        finally:
            with self._changed:
                self._busy -= 1
                self._changed.notify_all()

    def register(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` at the start of interpreter shutdown, before threads are blocked."""
        self._callbacks[callback] = None

    def unregister(self, callback: Callable[[], None]) -> None:
        self._callbacks.pop(callback, None)

    def begin(self) -> None:
        """Start the shutdown. ``atexit`` calls this once."""
        for callback in tuple(self._callbacks):
            callback()
        with self._changed:
            self._is_exiting = True
            self._changed.wait_for(lambda: not self._busy, EXIT_TIMEOUT_S)


def _nothing() -> None:
    return None


interpreter_exit = InterpreterExit()
atexit.register(interpreter_exit.begin)
