"""Detects the optimizer steps of a hand-written loop, and saves the gradients that no step has used yet.

``EpochLoop`` calls ``begin_batch``, ``poll`` and ``end_epoch``. The methods that save and load implement
``job.Part``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypedDict
from weakref import WeakKeyDictionary

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from procguard.adapters.torch.model.parameter_groups import parameters_of


class GradientsRecord(TypedDict):
    by_optimizer: dict[int, list[Any]]


class Updates:
    """Calls ``on_update`` after each step of an optimizer, or of one inside it, such as that of SAM."""

    record_type = GradientsRecord
    copies_tensors = True

    def __init__(self, optimizers: Sequence[Any], on_update: Callable[[], None]) -> None:
        self.optimizers = optimizers
        self._on_update = on_update
        self._indices = WeakKeyDictionary[Any, list[int]]()
        """For each optimizer that has stepped, the indices of the ``optimizers`` that share its weights."""
        self._stepped: set[int] = set()
        self._is_between_epochs = False
        self._compiled: list[Any] = []
        self._hook = register_optimizer_step_post_hook(self._after_step)

    def poll(self) -> None:
        """Report the updates that ran inside of ``torch.compile``."""
        while self._compiled:
            self._count(self._compiled.pop())

    def begin_batch(self) -> None:
        self._stepped.clear()
        self._is_between_epochs = False

    def end_epoch(self) -> None:
        self._is_between_epochs = True

    def close(self) -> None:
        self._hook.remove()

    def _after_step(self, optimizer: Any, *_: Any) -> None:
        if torch.compiler.is_compiling():  # a counter would have each step compiled again
            self._compiled.append(optimizer)
        else:
            self._count(optimizer)

    def _count(self, optimizer: Any) -> None:
        if optimizer not in self._indices:
            trained = set(map(id, parameters_of(optimizer)))
            self._indices[optimizer] = [
                index
                for index, given in enumerate(self.optimizers)
                if not trained.isdisjoint(map(id, parameters_of(given)))
            ]
        if indices := self._indices[optimizer]:
            self._stepped.update(indices)
            self._on_update()

    def save(self) -> GradientsRecord:
        """Return the gradients of the optimizers that have not stepped since the latest batch.

        One optimizer may accumulate over more batches than another, and an epoch may leave a remainder.
        """
        if not (self._stepped or self._is_between_epochs):  # a resume repeats the batches of this step
            return GradientsRecord(by_optimizer={})
        waiting = [index for index in range(len(self.optimizers)) if index not in self._stepped]
        gradients = {
            index: [parameter.grad for parameter in parameters_of(self.optimizers[index])]
            for index in waiting
        }
        return GradientsRecord(by_optimizer=gradients)

    def layout(self) -> GradientsRecord:
        """Show a resume how the gradients are sharded: like their parameters."""
        tensors = (
            [parameter.detach() for parameter in parameters_of(optimizer)] for optimizer in self.optimizers
        )
        return GradientsRecord(by_optimizer=dict(enumerate(tensors)))

    def load(self, record: GradientsRecord) -> list[str]:
        for index, optimizer in enumerate(self.optimizers):
            gradients = record["by_optimizer"].get(index, ())
            for parameter, saved in zip(parameters_of(optimizer), gradients, strict=False):
                parameter.grad = None if saved is None else saved.to(parameter.device, parameter.dtype)
        return []
