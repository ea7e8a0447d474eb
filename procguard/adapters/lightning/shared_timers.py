"""Makes time-based checkpoints and validations happen after the same step on all replicas.

Lightning compares the clock with the time of the last such event. That time is replaced with infinity, which
is never due, or with minus infinity after a step in which any replica has found the event due.

In each step, ``ProcGuardStrategy`` calls ``hold``, ``vote`` and ``release``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf, isfinite
from time import monotonic
from typing import Any, NamedTuple

import torch

from procguard.adapters.torch import TrainingManager


class Interval(NamedTuple):
    """A timer that Lightning keeps in a callback or in the Trainer."""

    owner: Any
    attribute: str
    """Where ``owner`` keeps the time of the last event."""
    seconds: float


class SharedTimers:
    """Decides for all replicas when Lightning's timers are due.

    Costs one small all-reduce per step if there are ``intervals``, and nothing otherwise.
    """

    def __init__(self, intervals: Sequence[Interval] = ()) -> None:
        self._intervals = intervals
        self._last = [monotonic()] * len(intervals)
        self._votes: torch.Tensor

    def hold(self) -> None:
        """Keep Lightning from acting on its own clock. Call before each batch."""
        for index, (owner, attribute, _) in enumerate(self._intervals):
            last = getattr(owner, attribute) or inf
            # A finite value is one that Lightning has written since the last call, when it ran the event.
            if isfinite(last):
                self._last[index] = last
            setattr(owner, attribute, inf)

    def vote(self, manager: TrainingManager, device: torch.device) -> None:
        """Count for each timer the replicas on which it is due.

        Call before the commit, so that a failed exchange discards the step.
        """
        if self._intervals:
            pairs = zip(self._intervals, self._last, strict=True)
            due = [float(monotonic() - last >= interval.seconds) for interval, last in pairs]
            self._votes = torch.tensor(due, device=device)
            manager.allreduce(self._votes, "sum").wait()

    def release(self, broadcast: Callable[[Any], Any]) -> None:
        """After the commit, trigger the events that are due. ``broadcast`` returns rank 0's value."""
        if self._intervals:
            for interval, votes in zip(self._intervals, broadcast(self._votes.tolist()), strict=True):
                if votes:
                    setattr(interval.owner, interval.attribute, -inf)

    def close(self) -> None:
        """Hand the timers back to Lightning."""
        self.hold()
        for interval, last in zip(self._intervals, self._last, strict=True):
            setattr(interval.owner, interval.attribute, last)
