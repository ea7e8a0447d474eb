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
    """A scheduler that does not advance after a failed step, or while the loop skips completed epochs."""

    accelerator: Any
    counts_replicas = False
    """Whether each step advances the scheduler once for every process in the participating replicas.

    If False, only the processes of this replica count. True is for a scheduler that was sized for the whole
    dataset, before the data was divided among the replicas.
    """

    def step(self, *args: Any, **kwargs: Any) -> None:
        if self.accelerator.step_failed or self.accelerator.is_catching_up:
            return
        repeats = self.counts_replicas and self.step_with_optimizer and self.gradient_state.sync_gradients
        for _ in range(self.accelerator.replicas_in_step if repeats else 1):
            super().step(*args, **kwargs)
