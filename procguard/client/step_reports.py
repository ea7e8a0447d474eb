"""A worker of ``procguard-run`` tells which step it is at, so that hangs and vain restarts are noticed.

::

    from procguard.client import pause_steps, report_step

    for step in range(first_step, steps):
        train_step()
        report_step(step)
        if step % 1000 == 0:
            with pause_steps():          # a checkpoint may take as long as it takes
                save_checkpoint()

A ``Manager`` does both by itself. Under any other launcher nothing happens. From the first report on, the
agent can also see where this process is: ``stack_dumps`` says how. Standard library only.
"""

from __future__ import annotations

import faulthandler
import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from math import inf

from procguard.client.stack_dumps import STACK_SIGNAL

VARIABLE = "PROCGUARD_STEPS"
"""The agent's named pipe; a line of JSON for each report."""
INTERVAL_S = 0.1
"""Steps that follow each other faster are not all told."""


class StepReports:
    """One process's. Never waits and never raises: what the agent does not take in is lost."""

    def __init__(
        self, environ: Mapping[str, str] = os.environ, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._path = environ.get(VARIABLE, "")
        self._clock = clock
        self._pipe: int | None = None
        self._told_at = -inf
        self._is_paused = False

    def step(self, number: int) -> None:
        """This step is done."""
        if self._path and (now := self._clock()) - self._told_at >= INTERVAL_S:
            self._told_at = now
            self._tell(b'"step":%d' % number)

    def pause(self, is_paused: bool) -> None:
        """From now on there are no steps, for a good reason; or there are again."""
        if self._path and is_paused is not self._is_paused:
            self._is_paused = is_paused
            self._tell(b'"paused":%d' % is_paused)

    def _tell(self, what: bytes) -> None:
        try:
            if self._pipe is None:
                self._pipe = os.open(self._path, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
                faulthandler.register(STACK_SIGNAL, file=sys.__stderr__ or 2, all_threads=True, chain=False)
            os.write(self._pipe, b'{"version":1,"pid":%d,%s}\n' % (os.getpid(), what))
        except BlockingIOError:
            pass
        except OSError:  # the agent is gone; there may be another one later
            self._close()

    def _close(self) -> None:
        if self._pipe is not None:
            os.close(self._pipe)
            self._pipe = None


_reports = StepReports()


def report_step(step: int) -> None:
    """Report a completed step to ``procguard-run``. After a resume, continue from the checkpoint's step."""
    _reports.step(step)


@contextmanager
def pause_steps() -> Iterator[None]:
    """Suspend hang detection within this context, for example during a checkpoint or evaluation."""
    _reports.pause(True)
    try:
        yield
    finally:
        _reports.pause(False)
