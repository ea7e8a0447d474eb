"""The channel from a worker to ``procguard-run``, which detects hangs and restarts that make no progress.

Programs report through ``progress``. From the first report on, the agent can also ask for this process's
stacks; see ``stack_dumps``.
"""

from __future__ import annotations

import faulthandler
import os
import sys
import time
from collections.abc import Callable, Mapping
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
        self.is_present = bool(self._path)
        self._clock = clock
        self._pipe: int | None = None
        self._told_at = -inf
        self._progress_at = {False: -inf, True: -inf}
        self.is_paused = False

    def step(self, number: int) -> None:
        """This step is done."""
        if self._path and (now := self._clock()) - self._told_at >= INTERVAL_S:
            self._told_at = now
            self._tell(b'"step":%d' % number)

    def progress(self, *, may_begin: bool = True) -> None:
        """Report progress within a step.

        Args:
            may_begin: start the agent's timer if it is not running. Otherwise this only repeats the pause
                state, which resets the timer.
        """
        if self._path and (now := self._clock()) - self._progress_at[may_begin] >= INTERVAL_S:
            self._progress_at[may_begin] = now
            self._tell(b'%s"paused":%d' % (b'"progress":1,' if may_begin else b"", self.is_paused))

    def waiting(self) -> None:
        """Report that this process is waiting for other processes in a Manager's collective."""
        if self._path:
            self._tell(b'"waiting":1')

    def pause(self, is_paused: bool) -> None:
        """From now on there are no steps, for a good reason; or there are again."""
        told, self.is_paused = self.is_paused, is_paused
        while self._path and told is not self.is_paused:  # another thread's line may have overtaken this one
            told = self.is_paused
            self._tell(b'"paused":%d' % told)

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
