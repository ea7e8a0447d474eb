"""Keeps replicas in the same turn when one Manager's optimizers train different models in separate steps.

A turn is the step of one optimizer. A restarted loop begins with its first model, regardless of which model
its peers train next. If the models have the same shapes, their gradients would be averaged together.
"""

from __future__ import annotations

import weakref
from typing import Any

import torch

from procguard.errors import CollectiveMismatch

TURNS_MAX = 16
YIELDS_FOR_STEPS = 32
"""For this many steps after healing, a replica that is in the wrong turn is the one that skips a turn."""


class Turns:
    """The optimizers of one Manager."""

    def __init__(self) -> None:
        self._optimizers: list[weakref.ref[Any]] = []
        self._healed_at: int | None = None

    def add(self, optimizer: Any) -> None:
        """Give an optimizer a turn. It replaces those that train the same parameters."""
        own = _parameters(optimizer)
        kept = [each for each in self._optimizers if (other := each()) and not own & _parameters(other)]
        self._optimizers = [*kept, weakref.ref(optimizer)]

    def check(self, manager: Any, optimizer: Any, device: Any) -> None:
        """Fail the step unless all replicas are about to apply this optimizer."""
        if len(self._optimizers) < 2 or manager.errored() is not None or manager.num_participants() < 1:
            return
        turn = next((i for i, each in enumerate(self._optimizers) if each() is optimizer), -1) % TURNS_MAX
        counts = torch.zeros(TURNS_MAX, device=device)
        counts[turn] = 1
        manager.allreduce(counts, "sum").wait()
        counts[turn] = 0
        if manager.errored() is None and counts.any():
            text = "the replicas are in different turns: they stepped the optimizers of different models"
            manager.report_error(CollectiveMismatch(text, manager.quorum_id()))

    def stepped(self, manager: Any) -> None:
        """After a step in the wrong turn, let the loop of a replica that has just healed move on by one."""
        if len(self._optimizers) < 2:
            return
        step = manager.current_step()
        if manager.has_healed():
            self._healed_at = step
        is_new = self._healed_at is not None and step < self._healed_at + YIELDS_FOR_STEPS
        if is_new and isinstance(manager.errored(), CollectiveMismatch):
            manager.sit_out()


def _parameters(optimizer: Any) -> set[int]:
    return {id(each) for group in optimizer.param_groups for each in group["params"]}
