"""A single-threaded event loop for file descriptors, timers, and callbacks from other threads.

Each iteration (a *turn*) runs, in this order:

1. Callbacks of readable descriptors. These come first so that a child's crash is seen before a concurrent
   request to stop that child.
2. Callbacks queued by ``call_soon`` and ``submit``.
3. Expired timers.
4. ``end_of_turn``, which can batch expensive work such as scanning /proc.

Callbacks need no locks, but must never block. Signal handling is left to the application's main thread.
"""

from __future__ import annotations

import contextlib
import logging
import os
import select
import threading
import time
from collections import deque
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from math import inf
from typing import NamedTuple

from procguard.containment.essential import essential_threads
from procguard.system.kernel_calls import eventfd, eventfd_read, eventfd_write

_log = logging.getLogger(__name__)

WAIT_S_MAX = 3600.0
CLOSE_TIMEOUT_S = 5.0

Call = Callable[[], None]


class _Timer(NamedTuple):
    deadline: float
    call: Call


class EventLoop:
    """Runs on its own thread from construction until ``close``. ``clock`` returns monotonic seconds."""

    def __init__(self, name: str, end_of_turn: Call, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._end_of_turn = end_of_turn
        self._poll = select.epoll()
        self._wake_fd = eventfd()
        self._poll.register(self._wake_fd, select.EPOLLIN)
        self._readers: dict[int, Call] = {}
        self._timers: dict[Hashable, _Timer] = {}
        self._calls: deque[Call] = deque()
        self._closing = False
        self._lock = threading.Lock()
        self._thread = essential_threads.thread(name, self._run)
        self._thread.start()

    # --- from any thread ---

    def call_soon(self, call: Call) -> bool:
        """Schedule ``call`` on the loop's thread. Return False if the loop is closed."""
        with self._lock:
            if self._closing:
                return False
            self._calls.append(call)
            eventfd_write(self._wake_fd, 1)
        return True

    def submit(self, call: Callable[[Future[bool]], None]) -> Future[bool]:
        """Schedule ``call(future)`` and return the future. ``call`` is responsible for setting its result.

        If ``call`` raises, the future gets the exception. If the loop is closed, the result is False.
        """
        future: Future[bool] = Future()

        def run() -> None:
            try:
                call(future)
            except BaseException as error:
                if not future.done():
                    future.set_exception(error)
                raise

        if not self.call_soon(run):
            future.set_result(False)
        return future

    @property
    def is_current_thread(self) -> bool:
        """Whether the caller is on the loop's thread, where waiting for the loop would deadlock."""
        return threading.current_thread() is self._thread

    def add_reader(self, fd: int, call: Call) -> None:
        self._readers[fd] = call
        self._poll.register(fd, select.EPOLLIN)

    def remove_reader(self, fd: int) -> None:
        """Stop watching ``fd``. Call this before closing ``fd``.

        The number of a closed descriptor may be reused immediately. In addition, epoll keeps reporting a
        closed descriptor while a forked child holds a copy.
        """
        if self._readers.pop(fd, None) is not None:
            with contextlib.suppress(OSError, ValueError):  # the descriptor or the loop is closed
                self._poll.unregister(fd)

    def close(self) -> None:
        """Stop the thread after running the pending calls."""
        with self._lock:
            if self._closing:
                return
            self._closing = True
            eventfd_write(self._wake_fd, 1)
        if not self.is_current_thread:
            self._thread.join(CLOSE_TIMEOUT_S)

    # --- from the loop's thread ---

    def call_at(self, key: Hashable, deadline: float, call: Call) -> None:
        """Run ``call`` once at ``deadline``, replacing any timer with the same key.

        Pass ``inf`` to cancel.
        """
        if deadline < inf:
            self._timers[key] = _Timer(deadline, call)
        else:
            self._timers.pop(key, None)

    def _run(self) -> None:
        while True:
            self._turn()
            with self._lock:
                if self._closing and not self._calls:
                    break
        self._poll.close()
        os.close(self._wake_fd)

    def _turn(self) -> None:
        now = self._clock()
        next_due = min((timer.deadline for timer in self._timers.values()), default=inf)
        ready = self._poll.poll(max(0.0, min(next_due - now, WAIT_S_MAX)))
        for fd, _ in ready:
            if fd != self._wake_fd and (call := self._readers.get(fd)):
                self._run_one(call)
        for call in self._take_calls():
            self._run_one(call)
        now = self._clock()
        for key, timer in list(self._timers.items()):
            # An earlier callback of this turn may have replaced or canceled the timer.
            if timer.deadline <= now and self._timers.get(key) is timer:
                del self._timers[key]
                self._run_one(timer.call)
        self._run_one(self._end_of_turn)

    def _take_calls(self) -> list[Call]:
        with contextlib.suppress(BlockingIOError):
            eventfd_read(self._wake_fd)
        with self._lock:
            calls = list(self._calls)
            self._calls.clear()
        return calls

    def _run_one(self, call: Call) -> None:
        try:
            call()
        except Exception as error:  # noqa: BLE001 - log the bug and keep the loop running
            _log.exception("Internal error in an event loop callback; please report this bug")
            essential_threads.report(error)
