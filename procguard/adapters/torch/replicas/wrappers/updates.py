"""Makes a training step with several optimizers atomic: either all updates are kept, or none.

A step commits only at its last ``optimizer.step()``, but a GAN's generator needs the updated discriminator
before that. Earlier updates are therefore applied tentatively, and rolled back if the step fails.
``PreparedStep`` calls ``record_step`` for each update, and ``back_up`` before a tentative one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import torch

from procguard.adapters.torch import internals
from procguard.adapters.torch.model.parameter_groups import local_tensors


class Backup:
    """A copy of an optimizer's parameters and state, from its creation or the last ``take``."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        self.take()

    def take(self) -> None:
        optimizer = self._optimizer
        self._state = [(key, dict(values)) for key, values in optimizer.state.items()]
        self._groups = [dict(group) for group in optimizer.param_groups]
        values = [
            parameter
            for group in optimizer.param_groups
            for parameter in group["params"]
            if parameter.requires_grad
        ]
        values += [value for _, state in self._state for value in state.values()]
        tensors = local_tensors([value for value in values if isinstance(value, torch.Tensor)])
        self._tensors = [tensor.detach() for tensor in tensors]
        self._copies = [torch.empty_like(tensor) for tensor in self._tensors]
        _copy(self._copies, self._tensors)

    def restore(self) -> None:
        _copy(self._tensors, self._copies)
        self._optimizer.state.clear()
        self._optimizer.state.update(self._state)
        for group, values in zip(self._optimizer.param_groups, self._groups, strict=False):
            group.update(values)


class Updates:
    """Counts the ``step()`` calls of each optimizer since the last commit, and can roll them back."""

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        self._optimizers = optimizers
        self.counts: Counter[int] = Counter()
        self._backups: dict[int, Backup] = {}
        """Freed at the end of each step, so that the next step's activations can use the memory."""

    def record_step(self, index: int) -> bool:
        """Count one call, and return whether every optimizer has now stepped."""
        self.counts[index] += 1
        return len(self.counts) == len(self._optimizers)

    def back_up(self, index: int) -> None:
        if index not in self._backups:
            self._backups[index] = Backup(self._optimizers[index])

    def end(self, *, committed: bool) -> None:
        if not committed:
            # Roll back in reverse order, because optimizers may share parameters.
            for index in reversed(self._backups):
                self._backups[index].restore()
        self.counts = Counter()
        self._backups = {}


def _copy(targets: list[torch.Tensor], sources: list[torch.Tensor]) -> None:
    if targets:
        internals.copy_all(targets, sources)
