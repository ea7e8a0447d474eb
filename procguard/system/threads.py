"""Executors that run on daemon threads.

``ThreadPoolExecutor`` is unsuitable, because Python joins its threads at exit. A job that is blocked on the
network would keep a crashed trainer from exiting.
"""

from __future__ import annotations

import logging
import queue
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Protocol, TypeVar

from procguard.errors import without_frames

T = TypeVar("T")
R = TypeVar("R")

_log = logging.getLogger(__name__)


def start_thread(name: str, target: Callable[..., object], *arguments: object) -> threading.Thread:
    """Start a daemon thread that inherits the caller's context variables, such as ``log_prefix``."""
    thread = threading.Thread(
        target=copy_context().run, args=(_run_thread, target, *arguments), name=name, daemon=True
    )
    thread.start()
    return thread


def report_background_error(error: Exception) -> None:
    """Report an error that no caller will see, if it is ProcGuard's own."""
    from procguard.containment import error_log  # a monitor process must start quickly

    error_log.record_background_error(error)


def _run_thread(target: Callable[..., object], *arguments: object) -> None:
    try:
        target(*arguments)
    except Exception as error:
        report_background_error(error)
        raise


class JobRunner(Protocol):
    """The ``JobThread`` interface, which simulations also implement."""

    def submit(self, job: Callable[[], None]) -> Future[None]:
        """Queue a job without blocking. If the job raises, the exception is set on the future."""
        ...

    def close(self, timeout_s: float) -> None:
        """Finish the queued jobs and stop. Blocks for at most ``timeout_s``."""
        ...


class JobThread:
    """Runs jobs sequentially. Jobs may be queued from any thread or from a signal handler."""

    def __init__(self, name: str) -> None:
        self._jobs: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._is_canceled = False
        self._thread = start_thread(name, self._run)

    def submit(self, job: Callable[[], None]) -> Future[None]:
        """Queue a job without blocking. If the job raises, the exception is set on the future."""
        future: Future[None] = Future()
        self._jobs.put(lambda: _run_and_set_result(future, job))
        return future

    def call(self, job: Callable[[], object]) -> None:
        """Queue a fire-and-forget job. Exceptions are logged."""
        self._jobs.put(job)

    def close(self, timeout_s: float, *, cancel: bool = False) -> None:
        """Stop the thread, waiting at most ``timeout_s``. With ``cancel``, skip the queued jobs."""
        self._is_canceled = cancel
        self._jobs.put(None)
        if self._thread is not threading.current_thread():
            self._thread.join(timeout_s)

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None and not self._is_canceled:
            try:
                job()
            except Exception as error:  # noqa: BLE001 - log the bug and run the next job
                _log.exception("Internal error; please report this bug")
                report_background_error(error)
            del job  # release the finished job before waiting for the next one


def map_concurrently(function: Callable[[T], R], items: Sequence[T], threads: int) -> Iterator[R]:
    """Like ``map``, with up to ``threads`` calls in flight. Closing the iterator skips the remaining ones."""
    futures: list[Future[R]] = [Future() for _ in items]
    pending = deque(zip(futures, items, strict=True))

    def work() -> None:
        with suppress(IndexError):
            while True:
                future, item = pending.popleft()
                _run_and_set_result(future, partial(function, item))

    try:
        for _ in range(min(threads, len(items))):
            start_thread("procguard-map", work)
    except RuntimeError:  # since Python 3.12, an exit handler cannot start threads
        work()
    try:
        yield from (future.result() for future in futures)
    finally:
        pending.clear()


def _run_and_set_result(future: Future[R], job: Callable[[], R]) -> None:
    try:
        result = job()
    except BaseException as error:  # noqa: BLE001 - propagated through the future
        future.set_exception(error if _is_bug(error) else without_frames(error))
    else:
        future.set_result(result)


def _is_bug(error: BaseException) -> bool:
    """A bug keeps its frames, from which the thread that waits for the result tells whose error it is."""
    from procguard.containment.causes import is_internal

    return is_internal(error)
