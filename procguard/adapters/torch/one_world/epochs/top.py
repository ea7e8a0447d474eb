"""Lets a resumed script repeat the *top* of its epoch: the code before the request for the first batch. ::

    optimizer.param_groups[0]["lr"] = 0.01      # a hyperparameter that the script sets after the load
    for epoch in checkpointer.epochs(10):
        subset = random.sample(indices, 100)    # the top
        for batch in checkpointer.follow(DataLoader(Subset(data, subset))):

The repeated top must draw the same subset. So ``EpochLoop`` calls ``record`` in each epoch, and saves the
result. A resume calls ``begin_repeat`` instead, and loads the state again after the top. That second load
would also undo the first line, so ``restore_hyperparameters`` follows it.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from procguard.adapters.patching import replaced
from procguard.adapters.torch.state import rng
from procguard.adapters.torch.state.script.updates import Updates
from procguard.adapters.torch.state.script.variables import assign_scalars, scalars_in
from procguard.adapters.torch.state.script.wrappers import inner_scheduler


class EpochTop:
    """The inputs of the current epoch's top. ``objects`` are the values of ``Checkpointer(state=...)``.

    Attributes:
        random: the RNG state at the start of the epoch.
        scalars: the script's variables at that point.
    """

    def __init__(self, objects: Sequence[Any], generators: Sequence[Any], updates: Updates) -> None:
        self._objects = objects
        self._generators = generators
        self._updates = updates
        schedulers = [inner_scheduler(value) for value in objects]
        self._schedulers = [scheduler for scheduler in schedulers if isinstance(scheduler, LRScheduler)]
        self._patches = ExitStack()
        self._before_loop: list[dict[str, Any]] = []
        self.random = rng.read_sources(generators)
        self.scalars = scalars_in(objects)

    def record(self) -> None:
        self.random = rng.read_sources(self._generators)
        self.scalars = scalars_in(self._objects)

    def begin_repeat(self) -> None:
        assign_scalars(self._objects, self.scalars)
        for optimizer in self._updates.optimizers:  # the load has added this epoch's groups
            self._patches.enter_context(replaced(vars(optimizer), {"add_param_group": _ignore}))
        rng.restore_sources(self.random, self._generators)

    def end_repeat(self) -> None:
        self._patches.close()

    def record_hyperparameters(self) -> None:
        """Keep the numbers in the schedulers and parameter groups. Call before the first epoch."""
        self._before_loop = [_numbers_in(settings) for settings in self._hyperparameters()]

    def restore_hyperparameters(self) -> None:
        for live, assigned in zip(self._hyperparameters(), self._before_loop, strict=False):
            live.update(assigned)

    def _hyperparameters(self) -> list[dict[str, Any]]:
        groups = [group for optimizer in self._updates.optimizers for group in optimizer.param_groups]
        return [vars(scheduler) for scheduler in self._schedulers] + groups


def _ignore(*_: Any, **__: Any) -> None:
    pass


def _numbers_in(settings: dict[str, Any]) -> dict[str, Any]:
    def is_number(value: Any) -> bool:
        return all(map(is_number, value)) if type(value) in (list, tuple) else isinstance(value, (int, float))

    return {key: copy.deepcopy(value) for key, value in settings.items() if is_number(value)}
