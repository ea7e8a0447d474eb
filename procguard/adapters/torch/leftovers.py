"""Removes gradients that exist only because of a step that did not commit.

``zero_grad(set_to_none=False)`` keeps them as zeros. Their parameters would then count as used, and weight
decay and momentum would change them.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch


class Leftovers:
    """Tracks which gradients of one model stem from uncommitted steps, by parameter ``id``."""

    def __init__(self) -> None:
        self._committed: set[int] = set()
        self._uncommitted: set[int] = set()

    def used(self, parameter: torch.Tensor) -> None:
        """Record that a backward pass has produced this parameter's gradient."""
        self._uncommitted.discard(id(parameter))

    def reduced(self, parameters: Sequence[torch.Tensor]) -> None:
        """Record that a reduction may have given each of these parameters a gradient."""
        self._uncommitted = set(map(id, parameters)) - self._committed

    def committed(self, parameters: Sequence[torch.Tensor]) -> None:
        """Record a commit, after which the gradients match those of a single process."""
        self._committed, self._uncommitted = {id(each) for each in parameters if each.grad is not None}, set()

    def drop(self, parameters: Sequence[torch.Tensor]) -> None:
        """Remove the leftover gradients. Call before a step's first reduction fills in missing gradients."""
        for parameter in parameters if self._uncommitted else ():
            if id(parameter) in self._uncommitted:
                parameter.grad = None
