"""Decides, without I/O, whether and when to restart a failed worker.

The first restart is immediate, because most failures do not repeat. Later restarts back off exponentially, so
that a crash loop is cheap. Jitter keeps workers that failed together from restarting together. The delay
grows with the number of consecutive failures. A worker is not restarted if it has already had
``max_restarts`` restarts within ``restart_window``. A worker that runs for a whole ``restart_window`` is
stable, which resets the backoff.

A worker's uptime is measured from the end of its restart delay, so that a long delay does not make the worker
look stable. Times are monotonic seconds, so wall clock jumps have no effect. The caller must discard the
stored times after a reboot.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

JITTER = 0.25
"""The largest fraction of a delay that is randomly subtracted."""
TIMES_COUNT_MAX = 1000
"""The number of restart times kept per worker. A ``max_restarts`` above this number is never reached."""
DOUBLINGS_MAX = 64


class RestartPolicy(NamedTuple):
    """The restart limit and backoff settings."""

    max_restarts: int = 5
    window_s: float = 300.0
    delay_s: float = 1.0
    delay_max_s: float = 60.0

    @property
    def limit_text(self) -> str:
        """The message for a worker that has reached the limit."""
        if self.max_restarts == 0:
            return "failed, and restarts are disabled (max_restarts 0)"
        return f"failed again after {self.max_restarts} restarts within {self.window_s:g} s (max_restarts)"


@dataclass(frozen=True, slots=True)
class RestartHistory:
    """A worker's recent restarts."""

    due: tuple[float, ...] = ()
    """When the recent restarts were due, oldest first."""
    in_a_row: int = 0
    """The number of failures since the worker was last stable."""


class RestartDecision(NamedTuple):
    """Whether and when a failed worker restarts."""

    restarts: RestartHistory
    """The updated history, which the caller stores."""
    delay_s: float | None = None
    """None if the limit is reached."""


def decide_restart(
    restarts: RestartHistory, policy: RestartPolicy, now: float, chance: float
) -> RestartDecision:
    """Decide whether and when to restart a worker that failed at ``now``.

    ``chance`` is a random number in [0, 1) that scales the jitter.
    """
    due = tuple([at for at in restarts.due if at > now - policy.window_s])
    stable = not restarts.due or now - restarts.due[-1] >= policy.window_s
    in_a_row = 0 if stable else restarts.in_a_row
    if len(due) >= policy.max_restarts:
        return RestartDecision(RestartHistory(due, in_a_row))
    delay_s = backoff_delay(in_a_row, policy.delay_s, policy.delay_max_s, chance)
    kept = (*due, now + delay_s)[-TIMES_COUNT_MAX:]
    return RestartDecision(RestartHistory(kept, in_a_row + 1), delay_s)


def backoff_delay(failures: int, delay_s: float, delay_max_s: float, chance: float) -> float:
    """Return the delay after ``failures`` earlier consecutive failures: zero first, then exponential."""
    if failures == 0:
        return 0.0
    full = delay_s * 2.0 ** min(failures - 1, DOUBLINGS_MAX)
    return min(full, delay_max_s) * (1 - JITTER * chance)
