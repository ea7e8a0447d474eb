"""Accelerate's optimizer and scheduler wrappers, restricted to steps that commit."""

from __future__ import annotations

from typing import Any

from accelerate.optimizer import AcceleratedOptimizer
from accelerate.scheduler import AcceleratedScheduler

from procguard.errors import UsageError


class CommittingOptimizer(AcceleratedOptimizer):
    """Commits the step before it updates the weights."""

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
    """Ignores failed steps, and epochs that the state it healed from already includes."""

    accelerator: Any
    counts_replicas = False
    """Whether it was created before the data was divided, and so advances once per process of the job."""

    def step(self, *args: Any, **kwargs: Any) -> None:
        if self.accelerator.step_failed or self.accelerator.is_catching_up:
            return
        repeats = self.counts_replicas and self.step_with_optimizer and self.gradient_state.sync_gradients
        for _ in range(self.accelerator.replicas_in_step if repeats else 1):
            super().step(*args, **kwargs)
