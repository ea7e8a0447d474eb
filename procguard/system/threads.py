"""``JobThread``: a daemon thread that runs jobs in order.

No executor of ``concurrent.futures``: Python joins an executor's threads when the interpreter exits, so a
trainer that ends by an exception would first wait for a quorum that nobody will form.
"""

from __future__ import annotations

import logging
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Protocol

from procguard.errors import without_frames

_log = logging.getLogger(__name__)


class RunsJobs(Protocol):
    """What a simulation puts in the place of a ``JobThread``."""

    def submit(self, job: Callable[[], None]) -> Future[None]:
        """Run this after all jobs before it; the future fails as the job fails. Never blocks."""
        ...

    def close(self, timeout_s: float) -> None:
        """End after the jobs already submitted; waits for at most ``timeout_s``."""
        ...


class JobThread:
    """Runs jobs one after another; takes them from any thread, and from a signal handler."""

    def __init__(self, name: str) -> None:
        self._jobs: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._is_cancelled = False
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit(self, job: Callable[[], None]) -> Future[None]:
        """Run this after all jobs before it; the future fails as the job fails. Never blocks."""
        future: Future[None] = Future()
        self._jobs.put(lambda: _run_for(future, job))
        return future

    def call(self, job: Callable[[], object]) -> None:
        """Run this after all jobs before it, for nobody who waits: an error of it is logged."""
        self._jobs.put(job)

    def close(self, timeout_s: float, *, cancel: bool = False) -> None:
        """End after the jobs already taken; waits for at most ``timeout_s``.

        Args:
            cancel: end after the job that runs now.
        """
        self._is_cancelled = cancel
        self._jobs.put(None)
        if self._thread is not threading.current_thread():
            self._thread.join(timeout_s)

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None and not self._is_cancelled:
            try:
                job()
            except Exception:  # noqa: BLE001  # a bug of ours: told in full, and the rest goes on
                _log.exception("Internal error; please report this bug")
            del job  # or it would be held until the next one


def _run_for(future: Future[None], job: Callable[[], None]) -> None:
    try:
        job()
    except BaseException as error:  # noqa: BLE001  # whatever it is belongs to the one who waits for the future
        future.set_exception(without_frames(error))
    else:
        future.set_result(None)
