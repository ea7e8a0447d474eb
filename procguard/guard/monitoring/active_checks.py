"""State machines for two worker health checks: idle detection and health URL polling. They do no I/O.

Idle detection must cover the worker's whole process tree, or a shell that waits for a busy trainer would look
hung. Sampling the tree costs seven times as much as sampling the root process, so the tree is sampled only
when the root becomes idle and when the idle timeout expires.

``rules.WorkerHealth`` drives both. A worker is *idle* if it writes no output and stays below both configured
thresholds, so one that holds much memory never counts as idle.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from procguard.process.health.events import Rules, UrlCheckDone, UrlCheckRule, Usage


class _TimedUsage(NamedTuple):
    at: float
    usage: Usage


class IdleCheck:
    """Tracks how long a worker has been below the CPU and memory thresholds without producing output."""

    def __init__(self, rules: Rules) -> None:
        self._rules = rules
        self._last_root_sample: _TimedUsage | None = None
        self._tree_sample_at_idle_start: _TimedUsage | None = None
        self._next_tree_sample_at = -math.inf
        """When the tree may next be sampled, if its memory usage was above the idle threshold last time."""
        self.busy = False
        """Whether the last sample of the root showed activity."""

    def restart(self) -> None:
        self._last_root_sample = self._tree_sample_at_idle_start = None

    def sample_root(self, usage: Usage | None, now: float) -> bool:
        """Record a sample of the root process, and return whether the whole tree must be sampled."""
        previous = self._last_root_sample
        self._last_root_sample = _TimedUsage(now, usage) if usage else None
        self.busy = bool(usage and previous and not self._is_idle(previous, usage, now))
        if usage is None or previous is None or self.busy:
            self._tree_sample_at_idle_start = None
            return False
        if self._tree_sample_at_idle_start is None:
            return now >= self._next_tree_sample_at
        return now >= self._tree_sample_at_idle_start.at + self._rules.heartbeat_timeout_s

    def sample_tree(self, usage: Usage | None, now: float) -> float | None:
        """Record a sample of the whole tree. Return the idle time if it exceeds the timeout, else None."""
        before = self._tree_sample_at_idle_start
        self._tree_sample_at_idle_start = None
        if usage is None:
            return None
        if usage.memory_bytes >= self._rules.memory_threshold_bytes:
            self._next_tree_sample_at = now + self._rules.heartbeat_timeout_s
            return None
        self._tree_sample_at_idle_start = _TimedUsage(now, usage)
        if before is None or not self._is_idle(before, usage, now):
            return None
        return now - before.at

    def _is_idle(self, before: _TimedUsage, usage: Usage, now: float) -> bool:
        at, earlier = before
        cpu_s = usage.cpu_s - earlier.cpu_s
        return (
            0.0 <= cpu_s * 100.0 < self._rules.cpu_threshold_percent * (now - at)
            and usage.memory_bytes < self._rules.memory_threshold_bytes
            and usage.output == earlier.output
        )


class UrlCheck:
    """Schedules health URL requests one at a time, and counts consecutive failures, including timeouts.

    While the worker is still starting, pass ``count_failure=False`` so that failures are ignored.
    """

    def __init__(self, rule: UrlCheckRule, now: float, number: int = 0) -> None:
        self.rule = rule
        self.failures = 0
        self.text = ""
        """A description of the last request's result."""
        self.ever_succeeded = False
        self._next_at = now
        self.number = number
        """The latest request ID. It survives worker restarts, so that stale responses never match."""
        self._request_in_flight = False
        self.stuck = False
        """Whether a request timed out and its thread has not returned yet."""
        self._deadline: float | None = None

    def due(self) -> float:
        """Return when the next request is due or the current request times out, whichever is earlier."""
        return self._next_at if self._deadline is None else min(self._next_at, self._deadline)

    def overdue(self, now: float) -> bool:
        return self._deadline is not None and now >= self._deadline

    def next(self, now: float) -> int | None:
        """Begin a request and return its ID, or return None if the previous one is still in flight."""
        self.skip(now)
        if self._request_in_flight:
            return None
        self._request_in_flight = True
        self.number += 1
        return self.number

    def skip(self, now: float) -> None:
        """Advance the schedule by one interval without sending the request that is due."""
        if self._next_at <= now:
            self._next_at = max(self._next_at, now - self.rule.interval_s / 2) + self.rule.interval_s

    def started(self, number: int, now: float) -> None:
        """Start the timeout of a request that was just sent."""
        if number == self.number and self._request_in_flight:
            self._deadline = now + self.rule.timeout_s

    def done(self, event: UrlCheckDone, *, count_failure: bool) -> bool | None:
        """Record a result and return whether it succeeded, or None for a stale or unsent request."""
        if event.number != self.number or not self._request_in_flight:
            return None
        # There is no deadline if the request was never sent, or was already counted as a timeout.
        counted = self._deadline is not None
        self._request_in_flight = False
        self.stuck = False
        self._deadline = None
        return self._record_result(event.ok, event.text, count_failure=count_failure) if counted else None

    def time_out(self, *, count_failure: bool) -> bool:
        """Record a timeout as a failed check, and return False.

        No new request is sent until the thread that runs the timed-out request returns.
        """
        self._deadline = None
        self.stuck = True
        return self._record_result(
            False, f"no response within {self.rule.timeout_s:g} s", count_failure=count_failure
        )

    def restart(self, now: float) -> None:
        """Restart the request timeout, so that the worker is not blamed if ProcGuard itself has stalled."""
        if self._deadline is not None:
            self._deadline = now + self.rule.timeout_s
        self._next_at = max(self._next_at, now)

    def _record_result(self, ok: bool, text: str, *, count_failure: bool) -> bool:
        self.text = text
        if ok:
            self.failures = 0
            self.ever_succeeded = True
        elif count_failure:
            self.failures += 1
        return ok
