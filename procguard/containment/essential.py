"""Ends a launcher after an internal error in a thread that it depends on, so that the job does not stall.

Each agent first gets the error, and exits as it does after one of its own. That exit may wait for the failed
thread too. So after ``GRACE_S``, the snapshots are saved from here, and the process exits.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from . import error_log
from .causes import is_internal

GRACE_S = 10.0
LAST_LINE_S = 2.0
LOSS = "this launcher has to exit"


class Agent(NamedTuple):
    interrupt: Callable[[Exception], None]
    """Makes the agent raise the error. It must not block."""
    save: Callable[[], object]
    """Writes the newest snapshots to disk, and waits for that."""


class EssentialThreads:
    """``essential_threads`` is the process's one instance."""

    def __init__(self) -> None:
        self._agents: list[Agent] = []
        self._exit_code: int | None = None
        """None unless this process is a launcher, and nothing else."""
        self._has_failed = False

    @contextmanager
    def in_launcher(self, exit_code: int) -> Iterator[None]:
        """Allow an error to end the process, and report the internal errors of all other threads."""
        previous = threading.excepthook

        def report(failure: threading.ExceptHookArgs) -> None:
            previous(failure)
            if failure.exc_value is not None:
                error_log.record_background_error(failure.exc_value)

        threading.excepthook = report
        self._exit_code = exit_code
        try:
            yield
        finally:
            self._exit_code = None
            threading.excepthook = previous

    @contextmanager
    def serving(self, agent: Agent) -> Iterator[None]:
        self._agents.append(agent)
        try:
            yield
        finally:
            self._agents.remove(agent)

    def thread(self, name: str, target: Callable[..., object], *arguments: object) -> threading.Thread:
        """Create a daemon thread that a launcher cannot work without. The caller starts it."""

        def run() -> None:
            try:
                target(*arguments)
            except Exception as error:
                self._fail(error)
                raise

        return threading.Thread(target=run, name=name, daemon=True)

    def report(self, error: Exception) -> None:
        """Handle an error that an essential thread survives by dropping a task."""
        if is_internal(error):
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        if not (self._agents or self._exit_code):
            error_log.record_background_error(error)
            return
        error_log.record(error, "launcher", LOSS)
        for agent in tuple(self._agents):
            agent.interrupt(error)
        if self._exit_code and not self._has_failed:
            self._has_failed = True
            threading.Thread(target=self._exit_later, name="procguard-exit", daemon=True).start()

    def _exit_later(self) -> None:
        time.sleep(GRACE_S)
        try:
            for agent in tuple(self._agents):
                agent.save()
            time.sleep(LAST_LINE_S)  # the agent may have been waiting for the same write
        finally:
            if self._exit_code:
                os._exit(self._exit_code)


essential_threads = EssentialThreads()
