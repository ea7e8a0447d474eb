"""Job-wide token, FLOP and loss totals for ``ProcGuardTrainer``.

Trainer counts only what its own process has trained on. Here, each step's counts are summed over the
replicas, and added once the step commits. The same sum carries the numbers of ``OutputDirectories``, which
spares a collective.
"""

from __future__ import annotations

from typing import Any

import torch

from procguard.adapters.torch.replicas.loop.state import loop_of
from procguard.adapters.transformers.output_directories import OutputDirectories


class JobTotals:
    """Accumulates the tokens and FLOPs of all replicas, excluding steps discarded after a failure.

    Attributes:
        flops: The FLOP count, summed across replicas but not across the ranks within a replica. Trainer
            computes the sum across ranks itself.
        directories: The comparison of the replicas' ``output_dir``.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._step_counts: Any = None
        self.flops = 0.0
        self.directories = OutputDirectories(trainer.args.output_dir)
        self._missed_loss_totals = 0.0, 0
        """``(loss sum, step count)`` for the steps that the job ran without this process."""

    def state_dict(self) -> dict[str, Any]:
        loss, steps = self._trainer.own_losses()
        missed_loss, missed_steps = self._missed_loss_totals
        return {"operations": self.flops, "loss": loss + missed_loss, "steps": steps + missed_steps}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the totals. Load the ``TrainerState`` first."""
        loss, steps = self._trainer.own_losses()
        self.flops = state["operations"]
        self._missed_loss_totals = (state["loss"] - loss, state["steps"] - steps)

    def mean_loss(self) -> float:
        """Return the mean training loss, including losses that were loaded from a peer or a checkpoint."""
        state = self.state_dict()
        return float(state["loss"] / max(1, state["steps"]))

    def begin_step(self, batches: list[Any], *, contributes: bool) -> None:
        """Have the commit sum the step's token and FLOP counts. Unless it ``contributes``, add zeros."""
        trainer = self._trainer
        tokens = sum(map(trainer.count_tokens, batches))
        flops = sum(float(trainer.floating_point_ops(batch)) for batch in batches)
        own = [tokens, flops, self.directories.own_hash, 1.0] if contributes else [0.0] * 4
        manager = trainer.manager
        self._step_counts = loop_of(manager).sum_at_commit(own)
        # This step has no commit barrier that could carry the sums. The commit waits for this all-reduce.
        if self._step_counts is None:
            self._step_counts = torch.tensor(own, dtype=torch.float64, device=trainer.args.device)
            manager.allreduce(self._step_counts, "sum")

    def commit_step(self) -> None:
        """Add the sums of the step that has just committed."""
        assert self._step_counts is not None
        tokens, flops, hashes, replicas = self._step_counts.tolist()
        self.directories.compare(hashes, replicas)
        self._trainer.state.num_input_tokens_seen += int(tokens)
        self.flops += flops
