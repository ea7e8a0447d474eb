"""Decides whether and when to restart a failed worker. Performs no I/O.

The first restart is immediate, because most failures are transient. Later ones use exponential backoff with
jitter, so that workers that failed together do not restart together. A worker gets at most ``max_restarts``
restarts in any period of ``window_s`` seconds. The backoff resets once the worker has stayed up for
``window_s``. The backoff delay does not count as uptime, or a long delay would reset the backoff.

Times come from the monotonic clock, so the caller must discard a saved history after a reboot.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

JITTER = 0.25
"""The largest fraction of a delay that is randomly subtracted."""
TIMES_COUNT_MAX = 1000
"""The maximum length of a worker's restart history. A larger ``max_restarts`` is effectively unlimited."""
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
    """The scheduled start time of each restart (failure time plus backoff delay), oldest first."""
    in_a_row: int = 0
    """The number of consecutive failures, which determines the backoff."""


class RestartDecision(NamedTuple):
    """Whether and when a failed worker restarts."""

    restarts: RestartHistory
    """The updated history, which the caller stores."""
    delay_s: float | None = None
    """The backoff delay, or None if the worker has reached its restart limit and must stay down."""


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
    """Return the restart delay. ``failures`` counts the consecutive failures before the current one."""
    if failures == 0:
        return 0.0
    full = delay_s * 2.0 ** min(failures - 1, DOUBLINGS_MAX)
    return min(full, delay_max_s) * (1 - JITTER * chance)
