"""Holds the norms of one model's gradients, as they were before the average."""

from __future__ import annotations

from collections.abc import Sequence
from math import hypot

import torch


def norm_of(gradients: torch.Tensor) -> torch.Tensor:
    is_narrow = gradients.dtype in (torch.float16, torch.bfloat16)
    return torch.linalg.vector_norm(gradients, dtype=torch.float32 if is_narrow else None)


class GradientNorms:
    """Collects the backward passes of one step. Their norms stay on the device until they are needed."""

    def __init__(self) -> None:
        self._passes: list[tuple[list[int], torch.Tensor | list[float]]] = []
        self._size = 0

    @property
    def has_values(self) -> bool:
        return bool(self._passes)

    def clear(self) -> None:
        self._passes = []

    def add(self, indices: list[int], norms: torch.Tensor, parameters: int) -> None:
        self._size = parameters
        self._passes.append((indices, norms))

    def on_read(self, norms: Sequence[float]) -> None:
        """Accept a host copy of the last pass's norms, which spares a synchronization."""
        if self._passes:
            self._passes[-1] = self._passes[-1][0], list(norms)

    def values(self) -> list[float]:
        values = dict.fromkeys(range(self._size), 0.0)
        for indices, norms in self._passes:
            for index, norm in zip(
                indices, norms if isinstance(norms, list) else norms.tolist(), strict=True
            ):
                values[index] = hypot(values.get(index, 0.0), norm)
        return list(values.values())
