"""Keeps replicas in sync when a loop alternates between optimizers, each in its own step (a *turn*).

A restarted GAN replica begins with the discriminator, even if its peers are about to train the generator. If
the two models had the same shapes, their gradients would silently be averaged together.

The optimizer wrapper in ``gradients.optimizer`` calls ``check`` before the commit, and
``resync_after_mismatch`` after it.
"""

from __future__ import annotations

from typing import Any
from weakref import ref

import torch

from procguard.adapters.torch.model.parameter_groups import parameters_of
from procguard.errors import CollectiveMismatch

DISTINCT_TURNS_MAX = 16
SKIP_TURN_WINDOW_STEPS = 32


class OptimizerTurns:
    """The optimizers of one Manager. An optimizer's turn is its index, in order of creation."""

    def __init__(self) -> None:
        self._optimizers: list[ref[Any]] = []
        self._healed_at: int | None = None

    @property
    def has_optimizer(self) -> bool:
        return bool(self._optimizers)

    def add(self, optimizer: Any) -> None:
        """Register ``optimizer``, replacing any earlier optimizer that shares parameters with it."""
        own = set(parameters_of(optimizer))
        known = [reference() for reference in self._optimizers]
        alive = [other for other in known if other is not None]
        self._optimizers = [ref(other) for other in alive if own.isdisjoint(parameters_of(other))]
        self._optimizers.append(ref(optimizer))

    def check(self, manager: Any, optimizer: Any, device: Any) -> None:
        """Fail the step unless all replicas are about to step the same optimizer."""
        if len(self._optimizers) < 2 or manager.errored() is not None or manager.num_participants() < 1:
            return
        index = next((i for i, reference in enumerate(self._optimizers) if reference() is optimizer), -1)
        turn = index % DISTINCT_TURNS_MAX
        # Each replica votes for its turn. A vote in any other position comes from a replica in another turn.
        counts = torch.zeros(DISTINCT_TURNS_MAX, device=device)
        counts[turn] = 1
        manager.allreduce(counts, "sum").wait()
        counts[turn] = 0
        if manager.errored() is None and counts.any():
            text = "the replicas are in different turns: they stepped the optimizers of different models"
            manager.report_error(CollectiveMismatch(text, manager.quorum_id()))

    def resync_after_mismatch(self, manager: Any) -> None:
        """If ``check`` failed and this replica healed recently, skip one turn to match the peers."""
        if len(self._optimizers) < 2:
            return
        step = manager.current_step()
        if manager.has_healed():
            self._healed_at = step
        is_new = self._healed_at is not None and step < self._healed_at + SKIP_TURN_WINDOW_STEPS
        # Only the replica that healed skips a turn. If all did, they would still be out of phase.
        if is_new and isinstance(manager.errored(), CollectiveMismatch):
            manager.sit_out()
