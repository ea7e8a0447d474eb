"""Hearing of the end of torch's collectives, and of the moment when a backend can be destroyed.

By waiting on a thread of our own, a moment at a time, not by torch's callbacks: those run on threads of C++
that take the GIL, and a process in which one does so while the interpreter ends is terminated ("terminate
called without an active exception"). That is no rare accident here: survivors of a failure end together, and
each one's end is the error of the others' abandoned operations.

A backend whose operations have not all ended is kept: its destructor would wait for them (measured with Gloo:
as long as the operation's timeout, whatever ``abort`` says). At the interpreter's end it is not destroyed at
all. Nothing here may call into torch where torch lets go of the GIL while the interpreter ends.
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
"""Inside torch, in one go. The interpreter's end may have to wait for it."""
HURRY_S = 0.005
"""Of a thread that needs the result: an abort sets it free so much later at most."""
POLL_S_MIN, POLL_S_MAX = 0.00005, 0.001
POLL_GROWTH = 1.2
"""So an operation is seen to have ended at most a fifth of its time, or a millisecond, late."""
ABANDONED_POLL_S = 0.05
EXIT_TIMEOUT_S = 1.0
STALL_S = 1.0
"""A collective that has run on a device for this long counts as a wait for peers. Shorter ones overlap with
computation."""

_log = logging.getLogger(__name__)

Ended = Callable[[Exception | None], None]
"""Told how an operation has ended: None is well. Two threads may do so at once."""
Waiting = Callable[[], AbstractContextManager[None]]
"""Marks a block as a wait for peers, from any thread."""


class Operation(NamedTuple):
    """A collective that a backend has begun."""

    has_ended: Callable[[], bool]
    """Must not let go of the GIL."""
    problem: Callable[[], Exception | None]
    """What it failed with, once it has ended."""
    ended: Ended
    is_free: Callable[[], bool]
    """Whether the backend has let go of its tensors: later than the end, if that was a timeout. Like
    ``has_ended`` it must not let go of the GIL."""
    wait: Callable[[float], None]
    """Blocks until it has ended, or that many seconds have passed."""
    is_on_device: Callable[[], bool] = lambda: False
    """Whether a device has reached it. The host may then block in any call that needs that device."""


class CompletionWatcher:
    """One thread that looks after the operations of one backend, in the order in which they began."""

    def __init__(
        self, name: str, on_start: Callable[[], None] = lambda: None, waiting: Waiting = nullcontext
    ) -> None:
        self._waiting = waiting
        self._begun: queue.SimpleQueue[Operation | None] = queue.SimpleQueue()
        self._is_closed = False
        self._launching = threading.Lock()
        self._abort: Callable[[], None] = _nothing
        threading.Thread(target=self._run, args=(on_start,), name=name, daemon=True).start()

    @contextmanager
    def launching(self) -> Iterator[None]:
        """Keep the backend while an operation is started and added. ``close`` still aborts meanwhile."""
        with self._launching:
            if self._is_closed:
                raise RuntimeError("the backend was closed")
            yield

    def add(self, operation: Operation) -> None:
        """Have its end told, on the watcher's thread."""
        self._begun.put(operation)

    def close(self, abort: Callable[[], None]) -> None:
        """Nobody cares any more. ``abort`` is called on the thread, and kept until all operations have ended:
        with it the backend that it is a method of."""
        self._abort = abort
        self._is_closed = True
        self._begun.put(None)

    def _run(self, on_start: Callable[[], None]) -> None:
        on_start()
        left: list[Operation] = []
        while (operation := self._begun.get()) is not None:
            left = [each for each in left if not each.is_free()]
            if self._is_closed or not self._await(operation) or not operation.is_free():
                left.append(operation)
            del operation  # and its tensors, before the next one comes
        with interpreter_exit.hold_off():
            try:
                self._abort()
            except Exception:  # noqa: BLE001  # torch's own; nobody uses it any more
                _log.debug("aborting a torch backend failed", exc_info=True)
        with self._launching:
            left += filter(None, [self._begun.get() for _ in range(self._begun.qsize())])
        held, self._abort = [self._abort], _nothing
        release_when(lambda: all(operation.is_free() for operation in left), held)

    def _await(self, operation: Operation) -> bool:
        """Tell of its end; False when the backend was closed before that."""
        has_ended = self._wait_until(operation, operation.is_on_device)
        stalls_at = time.monotonic() + STALL_S
        has_ended = has_ended or self._wait_until(operation, lambda: time.monotonic() > stalls_at)
        if not has_ended and not self._is_closed:
            with self._waiting():
                has_ended = self._wait_until(operation, lambda: False)
        if has_ended:
            _tell(operation)
        return has_ended

    def _wait_until(self, operation: Operation, condition: Callable[[], bool]) -> bool:
        """Return True when the operation ends, or False when the condition holds or the backend is closed."""
        while not operation.has_ended():
            if self._is_closed or condition():
                return False
            with interpreter_exit.hold_off():
                operation.wait(WAIT_S)
        return True


def release_when(is_free: Callable[[], bool], held: list[Any]) -> None:
    """Keep a backend in ``held`` until its abandoned operations have ended, then destroy it. Blocks."""
    while not is_free():
        time.sleep(ABANDONED_POLL_S)
    with interpreter_exit.hold_off():
        held.clear()


def _tell(operation: Operation) -> None:
    with interpreter_exit.hold_off():
        try:
            problem = operation.problem()
        except Exception as error:  # noqa: BLE001  # torch's own; the quorum ends with it
            problem = without_frames(error)
        operation.ended(problem)


def hurry(operation: Operation) -> None:
    """Wait here for its end, for a moment, and tell of it. So torch itself wakes the thread that needs the
    result, and not the watcher's, which would wake that one."""
    if not operation.has_ended():
        with interpreter_exit.hold_off():
            operation.wait(HURRY_S)
    if operation.has_ended():
        _tell(operation)


def polled(has_ended: Callable[[], bool], timeout_s: float) -> None:
    """Wait for what can only be asked."""
    deadline, pause_s = time.monotonic() + timeout_s, POLL_S_MIN
    while not has_ended() and time.monotonic() < deadline:
        time.sleep(pause_s)
        pause_s = min(pause_s * POLL_GROWTH, POLL_S_MAX)


class InterpreterExit:
    """The end of the interpreter, as the threads of this adapter have to know of it."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._is_near = False
        self._busy = 0
        self._endings: dict[Callable[[], None], None] = {}

    @contextmanager
    def hold_off(self) -> Iterator[None]:
        """Within it the interpreter's end waits, for a while. Where that has begun already, the thread stays
        here until the process is gone, and with it what it holds."""
        with self._changed:
            is_too_late = self._is_near
            self._busy += not is_too_late
        if is_too_late:
            threading.Event().wait()
        try:
            yield
        finally:
            with self._changed:
                self._busy -= 1
                self._changed.notify_all()

    def register(self, act: Callable[[], None]) -> None:
        """Call it first of all when the interpreter is about to end."""
        self._endings[act] = None

    def unregister(self, act: Callable[[], None]) -> None:
        self._endings.pop(act, None)

    def begin(self) -> None:
        """Called once, by the interpreter."""
        for act in tuple(self._endings):
            act()
        with self._changed:
            self._is_near = True
            self._changed.wait_for(lambda: not self._busy, EXIT_TIMEOUT_S)


def _nothing() -> None:
    return None


interpreter_exit = InterpreterExit()
atexit.register(interpreter_exit.begin)
