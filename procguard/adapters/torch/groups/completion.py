"""Waits for PyTorch collectives to complete, and destroys process group backends safely.

A Python thread polls each operation. Future callbacks run on C++ threads, where taking the GIL during
interpreter shutdown aborts the process, and ranks that exit together fail each other's pending operations.
So during shutdown, no backend is destroyed, and no PyTorch function that releases the GIL may be called.

A closed backend is kept alive until its *abandoned* operations finish, because its destructor would block on
them (with Gloo, until their timeout, even after ``abort``).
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

from procguard.containment.error_log import record_failed_step
from procguard.errors import without_frames
from procguard.system.cuda.threads import on_device

WAIT_S = 0.05
"""The longest single wait for an operation. Interpreter shutdown may be delayed by this much."""
BRIEF_WAIT_S = 0.005
"""The timeout of ``wait_briefly``. It limits how long that function can delay an abort."""
POLL_S_MIN = 0.00005
POLL_S_MAX = 0.001
POLL_GROWTH = 1.2
"""With this factor per poll, polling adds at most about a fifth to an operation's duration."""
ABANDONED_POLL_S = 0.05
EXIT_TIMEOUT_S = 1.0
STALL_S = 1.0
"""After this long on the GPU, a collective marks the rank as blocked on peers, so it does not look hung."""

_log = logging.getLogger(__name__)

OnComplete = Callable[[Exception | None], None]
"""Receives an operation's error, or None on success. Two threads may call it concurrently."""
Waiting = Callable[[], AbstractContextManager[None]]
"""Creates a context manager that marks the rank as blocked on its peers. Thread-safe."""


class Operation(NamedTuple):
    """A collective that a backend has started."""

    has_ended: Callable[[], bool]
    """Whether the operation has completed or failed. Must not release the GIL."""
    get_error: Callable[[], Exception | None]
    on_complete: OnComplete
    is_released: Callable[[], bool]
    """Whether the tensors are free, which may follow a timeout by a while. Must not release the GIL."""
    wait: Callable[[float], None]
    """Blocks until the operation finishes, for at most the given number of seconds."""
    are_inputs_ready: Callable[[], bool] = lambda: False
    """Whether the GPU has finished all earlier work. From then on, the operation may block any host call."""


class CompletionWatcher:
    """A thread that waits for the operations of one backend, in the order in which they started."""

    def __init__(
        self,
        name: str,
        on_start: Callable[[], None] = lambda: None,
        waiting: Waiting = nullcontext,
        device: Any = None,
    ) -> None:
        self._waiting = waiting
        self._launched: queue.SimpleQueue[Operation | None] = queue.SimpleQueue()
        self._is_closed = False
        self._launching = threading.Lock()
        self._abort: Callable[[], None] = lambda: None
        threading.Thread(target=self._run, args=(on_start, device), name=name, daemon=True).start()

    @contextmanager
    def launching(self) -> Iterator[None]:
        """Keep the backend alive, though abortable, while an operation is started and passed to ``add``."""
        with self._launching:
            if self._is_closed:
                raise RuntimeError("the backend was closed")
            yield

    def add(self, operation: Operation) -> None:
        self._launched.put(operation)

    def close(self, abort: Callable[[], None]) -> None:
        """Stop reporting results. The thread calls ``abort``, and holds it to keep the backend alive."""
        self._abort = abort
        self._is_closed = True
        self._launched.put(None)

    def _run(self, on_start: Callable[[], None], device: Any) -> None:
        with on_device(device):
            on_start()
            self._watch()

    def _watch(self) -> None:
        """Report each operation's result until ``close``, and then outlast the abandoned operations."""
        abandoned: list[Operation] = []
        while (operation := self._launched.get()) is not None:
            abandoned = [item for item in abandoned if not item.is_released()]
            if self._is_closed or not self._await(operation) or not operation.is_released():
                abandoned.append(operation)
            del operation  # do not keep the operation's tensors alive while the queue is empty
        with interpreter_exit.delay():
            try:
                self._abort()
            except Exception:  # noqa: BLE001 # the backend is being discarded anyway
                _log.debug("aborting a torch backend failed", exc_info=True)
        # A launch that overlapped with ``close`` may have queued its operation after the final None.
        with self._launching:
            abandoned += filter(None, [self._launched.get() for _ in range(self._launched.qsize())])
        backend_refs = [self._abort]
        self._abort = lambda: None
        release_when(lambda: all(operation.is_released() for operation in abandoned), backend_refs)

    def _await(self, operation: Operation) -> bool:
        """Wait for an operation and report its result. Return False if the backend was closed first."""
        # While this rank's GPU still computes the inputs, the peers are not the cause of the wait. So
        # ``STALL_S`` counts from when the inputs are ready.
        has_ended = self._wait_until(operation, operation.are_inputs_ready)
        stalls_at = time.monotonic() + STALL_S
        has_ended = has_ended or self._wait_until(operation, lambda: time.monotonic() > stalls_at)
        if not has_ended and not self._is_closed:
            with self._waiting():
                has_ended = self._wait_until(operation, lambda: False)
        if has_ended:
            _report_result(operation)
        return has_ended

    def _wait_until(self, operation: Operation, condition: Callable[[], bool]) -> bool:
        """Wait for an operation. Return False early if ``condition()`` is true or the backend is closed."""
        while not operation.has_ended():
            if self._is_closed or condition():
                return False
            with interpreter_exit.delay():
                operation.wait(WAIT_S)
        return True


def release_when(is_released: Callable[[], bool], backend_refs: list[Any]) -> None:
    """Block until ``is_released()`` is true, and then destroy a backend by clearing ``backend_refs``."""
    while not is_released():
        time.sleep(ABANDONED_POLL_S)
    with interpreter_exit.delay():
        backend_refs.clear()


def _report_result(operation: Operation) -> None:
    with interpreter_exit.delay():
        try:
            problem = operation.get_error()
        except Exception as error:  # noqa: BLE001  # any PyTorch error means that the operation failed
            record_failed_step(error)
            problem = without_frames(error)
        operation.on_complete(problem)


def wait_briefly(operation: Operation) -> None:
    """Wait on the calling thread, which saves a fast collective the handoff from the watcher's thread."""
    if not operation.has_ended():
        with interpreter_exit.delay():
            operation.wait(BRIEF_WAIT_S)
    if operation.has_ended():
        _report_result(operation)


def poll_until(has_ended: Callable[[], bool], timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    pause_s = POLL_S_MIN
    while not has_ended() and time.monotonic() < deadline:
        time.sleep(pause_s)
        pause_s = min(pause_s * POLL_GROWTH, POLL_S_MAX)


class InterpreterExit:
    """Keeps background threads from calling into PyTorch during interpreter shutdown."""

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
            if not is_too_late:
                self._busy += 1
        if is_too_late:
            threading.Event().wait()
        try:
            yield
        finally:
            with self._changed:
                self._busy -= 1
                self._changed.notify_all()

    def register(self, callback: Callable[[], None]) -> None:
        """Run ``callback`` at the start of interpreter shutdown, while threads may still call PyTorch."""
        self._callbacks[callback] = None

    def unregister(self, callback: Callable[[], None]) -> None:
        self._callbacks.pop(callback, None)

    def begin(self) -> None:
        for callback in tuple(self._callbacks):
            callback()
        with self._changed:
            self._is_exiting = True
            self._changed.wait_for(lambda: not self._busy, EXIT_TIMEOUT_S)


interpreter_exit = InterpreterExit()
atexit.register(interpreter_exit.begin)
