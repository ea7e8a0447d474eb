"""Variants of Accelerate's optimizer and scheduler wrappers that skip failed steps.

A training step *commits* if no failure interrupted it. Otherwise it is discarded and retried.
"""

from __future__ import annotations

from typing import Any

from accelerate.optimizer import AcceleratedOptimizer
from accelerate.scheduler import AcceleratedScheduler

from procguard.errors import UsageError


class CommittingOptimizer(AcceleratedOptimizer):
    """An optimizer that updates the weights only if the step commits."""

    accelerator: Any

    def step(self, closure: Any = None) -> None:
        if closure is not None:
            raise UsageError("optimizer closures are not supported; call step() without one")
        if self.gradient_state.sync_gradients and self.accelerator.commit_step():
            super().step()

    @property
    def step_was_skipped(self) -> bool:
        return bool(self.accelerator.step_failed or super().step_was_skipped)


class CommittingScheduler(AcceleratedScheduler):
    """A scheduler that does not advance after a failed step, or in an epoch that is already complete.

    After a restart, a script that always counts from epoch 0 loops over the completed epochs again.
    """

    accelerator: Any
    repeat_per_replica = False
    """Whether to repeat ``step()`` once for each data-parallel replica that took part in the training step.

    Accelerate steps a scheduler once per process, but it sees only the processes of this replica. A schedule
    that was sized for the whole dataset must count the other replicas too.
    """

    def step(self, *args: Any, **kwargs: Any) -> None:
        if self.accelerator.step_failed or self.accelerator.is_catching_up:
            return
        repeats = self.repeat_per_replica and self.step_with_optimizer and self.gradient_state.sync_gradients
        for _ in range(self.accelerator.replicas_in_step if repeats else 1):
            super().step(*args, **kwargs)
