"""Saves an ``Accelerator``'s counts: the batches of ``accumulate()``, and the calls of ``save_state()``."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any, TypedDict

from procguard.adapters.torch.internals.references import instances_of
from procguard.adapters.torch.state.script.wrappers import inner_optimizer


class AcceleratorRecord(TypedDict):
    step: int
    accumulation: int
    saves: int


class AcceleratorCounts:
    """A part of a ``JobState``."""

    record_type = AcceleratorRecord

    def __init__(self, accelerator: Any) -> None:
        self._accelerator = accelerator

    def save(self) -> AcceleratorRecord:
        accelerator = self._accelerator
        return AcceleratorRecord(
            step=int(accelerator.step),
            accumulation=int(accelerator.gradient_accumulation_steps),
            saves=int(accelerator.save_iteration),
        )

    def load(self, record: AcceleratorRecord) -> list[str]:
        # With another number of batches per update, the saved count would cut the first update short.
        if record["accumulation"] == self._accelerator.gradient_accumulation_steps:
            self._accelerator.step = record["step"]
        # Accelerate rejects a repeated save with an automatic name, so such a script chooses the next number.
        project = self._accelerator.project_configuration
        if not project.automatic_checkpoint_naming:
            project.iteration = record["saves"]
        return []


def accelerator_of(model: Any, optimizers: Sequence[Any]) -> Any:
    """Return the ``Accelerator`` that has prepared the model or one of the unwrapped optimizers, or None."""
    kind = getattr(sys.modules.get("accelerate.accelerator"), "Accelerator", None)
    # The search is slow, and Transformers imports Accelerate even for a script that does not use it.
    if kind is None or not sys.modules["accelerate.state"].is_initialized():
        return None
    given = {id(model), *map(id, optimizers)}
    # A prepared object has no reference to its Accelerator.
    for candidate in instances_of(kind):
        members = vars(candidate)
        prepared = [*members.get("_models", ()), *map(inner_optimizer, members.get("_optimizers", ()))]
        if not given.isdisjoint(map(id, prepared)):
            return candidate
    return None
