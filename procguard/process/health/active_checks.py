"""The two active checks of a worker: whether it is idle, and what its health URL answers. Pure.

To look at a whole process tree and its output costs seven times as much as to look at its root. So the root
is sampled all the time, and the rest only at the beginning and at the end of the root's idle time. A shell
that waits for the trainer it has started is therefore not taken for a hung worker.
"""

from __future__ import annotations

import math

from procguard.process.health.events import Rules, UrlCheckDone, UrlCheckRule, Usage


class IdleCheck:
    """Whether CPU and memory have been below both thresholds, without output, and since when."""

    def __init__(self, rules: Rules) -> None:
        self._rules = rules
        self._previous: tuple[float, Usage] | None = None
        self._tree: tuple[float, Usage] | None = None
        """The tree at the beginning of the idle time that is running."""
        self._not_before = -math.inf
        self.busy = False
        """The last sample of the root shows work."""

    def restart(self) -> None:
        """Start anew: there was a sign of life."""
        self._previous = self._tree = None

    def sample_root(self, usage: Usage | None, now: float) -> bool:
        """Take a sample of the root process; returns whether the tree must be looked at."""
        previous, self._previous = self._previous, (now, usage) if usage else None
        self.busy = bool(usage and previous and not self._is_idle(previous, usage, now))
        if usage is None or previous is None or self.busy:
            self._tree = None
            return False
        if self._tree is None:
            return now >= self._not_before
        return now >= self._tree[0] + self._rules.heartbeat_timeout_s

    def sample_tree(self, usage: Usage | None, now: float) -> float | None:
        """Take a sample of the whole tree; returns for how many seconds it has been idle, if too long."""
        before, self._tree = self._tree, None
        if usage is None:
            return None
        if usage.memory_bytes >= self._rules.memory_threshold_bytes:
            self._not_before = now + self._rules.heartbeat_timeout_s
            return None
        self._tree = (now, usage)
        if before is None or not self._is_idle(before, usage, now):
            return None
        return now - before[0]

    def _is_idle(self, before: tuple[float, Usage], usage: Usage, now: float) -> bool:
        at, earlier = before
        cpu_s = usage.cpu_s - earlier.cpu_s
        return (
            0.0 <= cpu_s * 100.0 < self._rules.cpu_threshold_percent * (now - at)
            and usage.memory_bytes < self._rules.memory_threshold_bytes
            and usage.output == earlier.output
        )


class UrlCheck:
    """One request at a time; a request that is not answered in time counts as failed, once."""

    def __init__(self, rule: UrlCheckRule, now: float, number: int = 0) -> None:
        self.rule = rule
        self.failures = 0
        self.text = ""
        self.ever_succeeded = False
        self._next_at = now
        self.number = number
        """Of the last request. It grows over all processes of a worker: a late answer is never taken for
        another."""
        self._requested = False
        self.stuck = False
        """A request was given up, and its thread has not returned yet."""
        self._deadline: float | None = None

    def due(self) -> float:
        """When ``overdue`` or ``next`` is to be asked."""
        return self._next_at if self._deadline is None else min(self._next_at, self._deadline)

    def overdue(self, now: float) -> bool:
        """Whether the answer has not come in time."""
        return self._deadline is not None and now >= self._deadline

    def next(self, now: float) -> int | None:
        """The number of the next request; None while the last one still waits for its turn or its answer."""
        self.skip(now)
        if self._requested:
            return None
        self._requested = True
        self.number += 1
        return self.number

    def skip(self, now: float) -> None:
        """Leave out the request that is due."""
        if self._next_at <= now:
            self._next_at = max(self._next_at, now - self.rule.interval_s / 2) + self.rule.interval_s

    def started(self, number: int, now: float) -> None:
        """The request is sent: from here on its time counts."""
        if number == self.number and self._requested:
            self._deadline = now + self.rule.timeout_s

    def done(self, event: UrlCheckDone, *, counts: bool) -> bool | None:
        """Whether it succeeded; None for one that nobody waits for any more."""
        if event.number != self.number or not self._requested:
            return None
        counted = self._deadline is not None
        self._requested, self.stuck, self._deadline = False, False, None
        return self._count(event.ok, event.text, counts=counts) if counted else None

    def give_up(self, *, counts: bool) -> bool:
        """Count a request as failed that takes too long. There is no other until its thread returns."""
        self._deadline, self.stuck = None, True
        return self._count(False, f"no response within {self.rule.timeout_s:g} s", counts=counts)

    def restart(self, now: float) -> None:
        """The monitor was held up: the time of the request begins anew."""
        if self._deadline is not None:
            self._deadline = now + self.rule.timeout_s
        self._next_at = max(self._next_at, now)

    def _count(self, ok: bool, text: str, *, counts: bool) -> bool:
        self.text = text
        if ok:
            self.failures, self.ever_succeeded = 0, True
        elif counts:
            self.failures += 1
        return ok
