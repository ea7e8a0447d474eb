"""``ProgressBound``: learns how long this trainer computes without a sign of progress.

The lighthouse holds the trainer to it, because one that hangs cannot do so itself. Nothing is bounded before
enough has been seen; until then the log says what the bound would have done.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from procguard.system.learned_timeout import WARM_UP_COUNT, LearnedTimeout
from procguard.wire.messages import Phase

_log = logging.getLogger(__name__)

FLOOR_S = 30.0
TELL_INTERVAL_S = 10.0
SHRINKS_TO = 0.5
"""A bound that has become smaller is told when it has by this much; a greater one always."""


class ProgressBound:
    """One trainer's.

    Args:
        tell: takes the bound, in seconds; must not wait.
    """

    def __init__(self, tell: Callable[[float], None], clock: Callable[[], float] = time.monotonic) -> None:
        self._tell, self._clock = tell, clock
        self._timeout = LearnedTimeout(FLOOR_S)
        self._first_step: int | None = None
        self._was_computing = False
        self._told_s = 0.0
        self._tell_at = 0.0

    def see(self, phase: Phase, step: int) -> None:
        """There is a sign of progress: after ``step`` committed steps this trainer is at that phase."""
        now = self._clock()
        if self._first_step is None:
            self._first_step = step
        if step < self._first_step + WARM_UP_COUNT:
            return
        if self._was_computing:
            self._look(now)
            self._timeout.happened(now)
        self._was_computing = phase is Phase.COMPUTE
        self._timeout.pause(not self._was_computing, now)
        if now >= self._tell_at and self._timeout.is_sure:
            self._tell_at = now + TELL_INTERVAL_S
            timeout_s = self._timeout.timeout_s or 0.0
            if not SHRINKS_TO * self._told_s < timeout_s <= self._told_s:
                self._told_s = timeout_s
                _log.info(
                    "progress_timeout is %.0f s from now on, learned from this trainer's steps", timeout_s
                )
                self._tell(timeout_s)

    def _look(self, now: float) -> None:
        silent_s, timeout_s = self._timeout.silent_s(now), self._timeout.timeout_s
        if timeout_s is not None and silent_s > timeout_s and not self._told_s:
            _log.warning(
                "No sign of progress for %.0f s; progress_timeout='auto' will mark this trainer as "
                "failed after %.0f s once it has observed enough steps. Wrap long operations in "
                "pause_progress()",
                silent_s,
                timeout_s,
            )
