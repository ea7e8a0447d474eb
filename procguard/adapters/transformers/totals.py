"""``JobTotals``: counts the tokens and floating-point operations of all replicas in committed steps."""

from __future__ import annotations

from typing import Any

import torch


class JobTotals:
    """Adds each step's work to the ``TrainerState`` when the step commits.

    Attributes:
        operations: the floating-point operations of this rank and the same rank in all other replicas.
            Trainer sums this value over the ranks.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._step: torch.Tensor | None = None
        self.operations = 0.0
        self._missed = 0.0, 0
        """For the steps that the job ran without this process: the sum of their losses, and their number."""

    def state_dict(self) -> dict[str, Any]:
        (loss, steps), (missed_loss, missed_steps) = self._trainer.own_losses(), self._missed
        return {"operations": self.operations, "loss": loss + missed_loss, "steps": steps + missed_steps}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the totals. Load the ``TrainerState`` first."""
        loss, steps = self._trainer.own_losses()
        self.operations, self._missed = state["operations"], (state["loss"] - loss, state["steps"] - steps)

    def mean_loss(self) -> float:
        """Return the mean training loss, including losses that were loaded from a peer or a checkpoint."""
        state = self.state_dict()
        return float(state["loss"] / max(1, state["steps"]))

    def begin_step(self, batches: list[Any], *, contributes: bool) -> None:
        """Start the all-reduce of a step's token and operation counts. ``should_commit`` waits for it."""
        trainer = self._trainer
        tokens = sum(map(trainer.count_tokens, batches))
        operations = sum(float(trainer.floating_point_ops(each)) for each in batches)
        own = [tokens, operations] if contributes else [0, 0]
        self._step = torch.tensor(own, dtype=torch.float64, device=trainer.args.device)
        trainer.manager.allreduce(self._step, "sum")

    def commit_step(self) -> None:
        assert self._step is not None
        tokens, operations = self._step.tolist()
        self._trainer.state.num_input_tokens_seen += int(tokens)
        self.operations += operations
