"""Variants of Accelerate's optimizer and scheduler wrappers that skip failed steps.

ProcGuard's ``Accelerator`` gives these classes to the wrappers that Accelerate has prepared. It sets their
``accelerator`` and ``repeat_per_replica``, and calls ``warn_if_unfinished`` at the end of training.
"""

from __future__ import annotations

import logging
from functools import cached_property
from typing import Any

from accelerate.optimizer import AcceleratedOptimizer
from accelerate.scheduler import AcceleratedScheduler

from procguard.adapters.accelerate.schedule_length import schedule_length
from procguard.errors import UsageError

SCHEDULE_SLACK = 0.25
"""The fraction of its length by which a schedule may miss the end of training without a warning."""

_log = logging.getLogger(__name__)


class CommittingOptimizer(AcceleratedOptimizer):
    """An optimizer that updates the weights only if the step commits."""

    accelerator: Any

    def step(self, closure: Any = None, *args: Any, **kwargs: Any) -> Any:
        if closure is not None:
            raise UsageError("optimizer closures are not supported; call step() without one")
        if self.gradient_state.sync_gradients and self.accelerator.commit_step():
            return super().step(closure, *args, **kwargs)
        return None

    @property
    def step_was_skipped(self) -> bool:
        return bool(self.accelerator.step_failed or super().step_was_skipped)


class CommittingScheduler(AcceleratedScheduler):
    """A scheduler that does not advance after a failed step, or in an epoch that is already complete.

    Attributes:
        repeat_per_replica: repeat ``step()`` for each replica of the training step. Accelerate steps a
            scheduler once per process, but it sees only the processes of this replica.
    """

    accelerator: Any
    repeat_per_replica = False
    _calls_past_end = 0
    _has_warned = False

    @cached_property
    def length(self) -> int | None:
        """The schedule's length, or None if it is unreadable or the script decides when it advances."""
        return schedule_length(self.scheduler) if self.step_with_optimizer else None

    def step(self, *args: Any, **kwargs: Any) -> Any:
        # A restarted script *catches up* by looping over completed epochs, which the restored schedule
        # includes.
        if self.accelerator.step_failed or self.accelerator.is_catching_up:
            return None
        follows_update = self.step_with_optimizer and self.gradient_state.sync_gradients
        repeats = self.accelerator.replicas_in_step if follows_update and self.repeat_per_replica else 1
        result = None
        for _ in range(repeats):
            if follows_update:
                self._warn_if_past_end()
            result = super().step(*args, **kwargs)
        return result

    def _warn_if_past_end(self) -> None:
        # Count calls, because Accelerate does not advance OneCycleLR beyond its end.
        if self.length is not None and self.scheduler.last_epoch >= self.length:
            self._calls_past_end += self.accelerator.num_processes
            if self._calls_past_end > max(self.length * SCHEDULE_SLACK, self.accelerator.replicas_in_step):
                self._warn("ended long before training does")

    def warn_if_unfinished(self) -> None:
        if self.length is not None and 0 < self.scheduler.last_epoch < self.length * (1 - SCHEDULE_SLACK):
            self._warn(f"is only at {self.scheduler.last_epoch} at the end of training")

    def _warn(self, problem: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            _log.warning(
                "The %s schedule of length %d %s. It advances as with schedule_counts=%r. If that is not "
                "intended, change its length or that argument of Accelerator",
                type(self.scheduler).__name__,
                self.length,
                problem,
                "batches" if self.repeat_per_replica else "steps",
            )
