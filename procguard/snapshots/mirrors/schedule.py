"""Decides where and when snapshots are mirrored. Does no I/O.

A *mirror* is a copy of a node's snapshot in the memory of another node, which survives the loss of the first.

``checkpointing.mirroring`` uses a ``Pace`` for the mirrors. ``snapshots.schedule`` uses another for the
snapshots themselves, whose background copies slow training too.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from math import inf
from statistics import median_low
from typing import NamedTuple

OVERHEAD = 0.02
"""The fraction of training time that mirrors may cost. It leaves a margin for errors of the estimate."""
RETRY_S = 30.0
QUIET_STEPS = 15
COPIES = 5
"""How many measurements the estimate uses."""
QUIET_STEPS_MIN = 3
REMEASURE_EVERY = 20


def targets(hosts: Sequence[str]) -> list[int]:
    """Return the index of the node that holds each node's mirror, given the nodes' host names.

    Adjacent nodes often share a rack, so the target is half of the job away, and on another host if possible.
    """
    order = sorted(range(len(hosts)), key=lambda node: hosts.index(hosts[node]))
    target_of = {node: order[(place + len(order) // 2) % len(order)] for place, node in enumerate(order)}
    return [target_of[node] for node in range(len(hosts))]


class _Copy(NamedTuple):
    steps: int
    steps_s: float
    """The total duration of the steps that overlapped with the copy."""
    copy_s: float


class Pace:
    """Spaces copies so that they slow training by at most the fraction ``overhead``.

    A copy competes with training for the network and the CPU to a degree that only measurement shows. Its
    cost is how much longer its steps took than *quiet* steps, during which nothing was copied.
    """

    def __init__(self, overhead: float = OVERHEAD) -> None:
        self._overhead = overhead
        self._quiet: deque[float] = deque(maxlen=QUIET_STEPS)
        self._copies: deque[_Copy] = deque(maxlen=COPIES)
        self._overlapping: list[float] | None = None
        """The durations of the steps since the current copy began, or None between copies."""
        self._since_quiet = 0
        self._is_first = True
        self._began_at = -inf
        self._retry_at = -inf
        self._step_began_at: float | None = None

    def step_ended(self, now: float) -> None:
        began_at = self._step_began_at
        self._step_began_at = now
        if began_at is None:
            return
        if self._overlapping is None:
            self._quiet.append(now - began_at)
            self._since_quiet = 0
        else:
            self._overlapping.append(now - began_at)
            self._since_quiet += 1

    def copy_began(self, now: float) -> None:
        self._overlapping = []
        self._began_at = now

    def copy_ended(self, copy_s: float) -> None:
        # The first copy overlaps with warm-up and with the allocation of buffers.
        if self._overlapping and not self._is_first:
            self._copies.append(_Copy(len(self._overlapping), sum(self._overlapping), copy_s))
        self._overlapping = None
        self._is_first = False

    def copy_failed(self, now: float) -> None:
        self._overlapping = None
        self._retry_at = now + RETRY_S

    def allows_copy(self, now: float, last_copy_s: float) -> bool:
        """Return whether the next copy may begin. ``last_copy_s`` is the duration of this rank's last one."""
        if now < self._retry_at:
            return False
        copies = [*self._copies]
        # The budget grows with the time since the last copy began, so an expensive copy only has to wait
        # longer.
        budget_s = self._overhead * (now - self._began_at)
        if self._overlapping and not self._is_first:
            copies.append(_Copy(len(self._overlapping), sum(self._overlapping), last_copy_s))
        # A copy cannot cost more than it lasts, so short copies need no quiet steps.
        if not copies or median_low(copy.copy_s for copy in copies) <= budget_s:
            return True
        # Copies that fit into one step keep the mirrors fresh, so skip only one in ``REMEASURE_EVERY`` to
        # measure, and subtract the noise from their cost. For longer ones, always measure, and add the noise.
        fits = median_low(copy.steps for copy in copies) == 1
        interval = REMEASURE_EVERY if fits and len(self._quiet) >= QUIET_STEPS_MIN else 1
        # Skip a copy, to measure a quiet step.
        if self._since_quiet >= interval or not self._quiet:
            return False
        quiet_s = median_low(self._quiet)
        noise_s = median_low(abs(seconds - quiet_s) for seconds in self._quiet)
        cost_s = median_low(copy.steps_s - copy.steps * quiet_s for copy in copies)
        return cost_s + (-noise_s if fits else noise_s) <= budget_s
