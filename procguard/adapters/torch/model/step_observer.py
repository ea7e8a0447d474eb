"""``StepObserver``: the events that a job without replicas passes to the parts that only watch it."""

from __future__ import annotations

from typing import Any


class StepObserver:
    """Ignores all events. An observer can be off on a single rank, so it must not start a collective."""

    def batch_fetched(self, batch: Any) -> None:
        """The training loop has received a batch."""

    def step_ended(self, step: int) -> None:
        """This rank has trained ``step``, and has not saved it yet."""

    def step_agreed(self) -> None:
        """All ranks have ended the step, and have begun its snapshot if one was due."""

    def step_skipped(self) -> None:
        """The step is not saved, because some rank had no batch for it."""

    def training_failed(self) -> None:
        """An exception has ended the training."""

    def close(self) -> None:
        """Remove all hooks. This is called even if the observer is off."""
