"""Removes gradients that exist only because of a step that did not commit.

``zero_grad(set_to_none=False)`` keeps them as zeros. Their parameters would then count as used, and weight
decay and momentum would change them.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch


class Leftovers:
    """Follows the parameters of one model, by ``id``."""

    def __init__(self) -> None:
        self._committed: set[int] = set()
        self._uncommitted: set[int] = set()

    def used(self, parameter: torch.Tensor) -> None:
        """A backward pass has produced this gradient."""
        self._uncommitted.discard(id(parameter))

    def reduced(self, parameters: Sequence[torch.Tensor]) -> None:
        """A reduction may have given each of them a gradient."""
        self._uncommitted = set(map(id, parameters)) - self._committed

    def committed(self, parameters: Sequence[torch.Tensor]) -> None:
        """Their gradients are now those that a single process would have."""
        self._committed, self._uncommitted = {id(each) for each in parameters if each.grad is not None}, set()

    def drop(self, parameters: Sequence[torch.Tensor]) -> None:
        """Call before the first reduction of a step takes the gradients that have not arrived."""
        for parameter in parameters if self._uncommitted else ():
            if id(parameter) in self._uncommitted:
                parameter.grad = None
