"""Computes and holds the norms of one model's gradients, as they were before the average."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from math import hypot
from operator import attrgetter
from typing import Any, NamedTuple

import torch

from procguard.adapters.torch import internals
from procguard.adapters.torch.gradients.bucket import require_dense

JOINED_ELEMENTS_MAX = 1 << 13
"""On a CPU, copying a tensor of this size costs less than an operator call of its own."""
_kind = attrgetter("shape", "dtype", "layout")


class _Group(NamedTuple):
    positions: list[int]
    dtype: torch.dtype
    is_joined: bool


def summarize(gradients: Sequence[torch.Tensor], *, as_norms: bool) -> tuple[list[int], list[torch.Tensor]]:
    """Reduce each gradient on one device to its norm, or to any number that shows a NaN or an infinity.

    Returns the gradients' positions in the order of the results, and the results in pieces.
    """
    is_cpu, order, pieces = gradients[0].is_cpu, [], []
    with torch.no_grad():
        for positions, dtype, is_joined in _groups(tuple(map(_kind, gradients)), is_cpu):
            group = [gradients[position] for position in positions]
            is_narrow = dtype == torch.float16 or (as_norms and dtype == torch.bfloat16)
            wide, power = torch.float32 if is_narrow else None, 2 if as_norms else 1
            if is_joined:
                rows = torch.cat(group).reshape(len(group), -1)
                pieces.append(torch.linalg.vector_norm(rows, power, 1, dtype=wide))
            elif is_cpu and not (as_norms or dtype.is_complex):
                pieces.append(torch.stack([each.sum(dtype=wide) for each in group]))
            else:
                pieces.append(torch.stack(internals.norms_of_all(group, power, dtype=wide)))
            order += positions
    return order, pieces


@lru_cache(maxsize=256)
def _groups(kinds: tuple[Any, ...], is_cpu: bool) -> list[_Group]:
    """PyTorch's ``foreach`` operators are loops on a CPU, so small tensors of one shape are joined there."""
    require_dense({layout for _, _, layout in kinds})
    groups: dict[Any, list[int]] = {}
    for position, (shape, dtype, _) in enumerate(kinds):
        is_joined = is_cpu and shape and 0 < shape.numel() <= JOINED_ELEMENTS_MAX
        groups.setdefault((shape if is_joined else None, dtype), []).append(position)
    return [_Group(positions, dtype, shape is not None) for (shape, dtype), positions in groups.items()]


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
        self._size = max(parameters, self._size if self._passes else 0)
        self._passes.append((indices, norms))

    def on_read(self, norms: Sequence[float]) -> None:
        """Accept a host copy of the last pass's norms, which spares a synchronization."""
        if self._passes:
            self._passes[-1] = self._passes[-1][0], list(norms)

    def values(self) -> list[float]:
        values = [0.0] * self._size
        for indices, norms in self._passes:
            for index, norm in zip(
                indices, norms if isinstance(norms, list) else norms.tolist(), strict=True
            ):
                values[index] = hypot(values[index], norm) if values[index] else norm
        return values
