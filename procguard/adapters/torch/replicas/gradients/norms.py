"""Computes and holds the norms of one model's gradients, as they were before the average.

``FiniteCheck`` uses ``Summarizer`` in every backward pass, so it must launch few operators. It groups similar
gradients, and caches that grouping as a *plan*. ``GradientNorms`` keeps the results for the outlier check.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import hypot, inf
from typing import Any, NamedTuple

import torch

from procguard.adapters.torch import internals
from procguard.adapters.torch.replicas.gradients.bucket import require_dense
from procguard.arrays.complex_views import as_real

JOINED_ELEMENTS_MAX = 1 << 13
"""On a CPU, copying a tensor of this size costs less than an operator call of its own."""
PLANS_MAX = 1024
"""Bounds the memory for a model that uses different parameters in every step."""


class _Group(NamedTuple):
    """Gradients that are summarized together."""

    positions: list[int]
    """Where they are in the list of gradients."""
    indices: list[int]
    """The indices of their parameters."""
    is_joined: bool
    """Whether they are stacked into one tensor first."""


class Summarizer:
    """Reduces each gradient to its norm, or to any number that shows a NaN or an infinity."""

    def __init__(self) -> None:
        self._plans: dict[tuple[int, ...], list[_Group]] = {}

    def summarize(
        self, indices: Sequence[int], gradients: Sequence[torch.Tensor], *, as_norms: bool
    ) -> list[tuple[list[int], torch.Tensor]]:
        """Return groups of parameter indices, with their results. The gradients must be on one device."""
        key = tuple(indices)
        if plan := self._plans.get(key):
            try:
                return [(group.indices, _summarize(group, gradients, as_norms)) for group in plan]
            except RuntimeError:  # a shape, dtype or layout has changed. Any other error recurs below
                pass
        if len(self._plans) >= PLANS_MAX:
            self._plans.clear()
        plan = _plan(indices, gradients)
        self._plans[key] = plan
        return [(group.indices, _summarize(group, gradients, as_norms)) for group in plan]


def _plan(indices: Sequence[int], gradients: Sequence[torch.Tensor]) -> list[_Group]:
    """Group the gradients by dtype, and small ones on a CPU also by shape.

    PyTorch's ``foreach`` operators are loops on a CPU, so small tensors of one shape are joined there.
    """
    require_dense({gradient.layout for gradient in gradients})
    groups: dict[Any, list[int]] = {}
    for position, gradient in enumerate(gradients):
        is_joined = gradient.is_cpu and 0 < gradient.numel() <= JOINED_ELEMENTS_MAX
        groups.setdefault((gradient.shape if is_joined else None, gradient.dtype), []).append(position)
    return [
        _Group(found, [indices[i] for i in found], shape is not None) for (shape, _), found in groups.items()
    ]


def _summarize(group: _Group, gradients: Sequence[torch.Tensor], as_norms: bool) -> torch.Tensor:
    tensors = list(map(gradients.__getitem__, group.positions))
    dtype = tensors[0].dtype
    if as_norms:
        return _norms_without_overflow(group, tensors)
    # Without the outlier check, a result only has to show NaN and infinities, which a plain sum does. On a
    # GPU, the 1-norm takes one operator for all tensors. A sum of finite float16 values would overflow too
    # easily.
    wide = torch.float32 if dtype == torch.float16 else None
    if dtype.is_complex or not tensors[0].is_cpu:
        return _norms(group, tensors, 1, wide)
    if group.is_joined:
        return _rows(tensors).sum(1, dtype=wide)
    return torch.stack([tensor.sum(dtype=wide) for tensor in tensors])


def _norms_without_overflow(group: _Group, tensors: list[torch.Tensor]) -> torch.Tensor:
    """Return norms that are finite if the gradients are. A lower bound replaces one that would overflow.

    The script may repair infinite gradients, but huge finite ones must reach the outlier check.
    """
    dtype = tensors[0].dtype
    if tensors[0].is_cuda and dtype in (torch.bfloat16, torch.float32):
        return _norms(group, tensors, 2, torch.float64)  # the CUDA kernel converts without a copy
    norms = _norms(group, tensors, 2, torch.float32 if dtype in (torch.float16, torch.bfloat16) else None)
    # On other devices, reading the norms would be a host synchronization.
    if dtype == torch.float16 or (norms.is_cpu and inf not in norms.tolist()):
        return norms
    nonempty = [tensor if tensor.numel() else tensor.new_zeros(1) for tensor in tensors]
    largest = _norms(group, nonempty, inf, None).to(norms.dtype)
    return torch.where(norms.isinf(), largest.clamp(min=overflow_limit(dtype)), norms)


def overflow_limit(dtype: torch.dtype) -> float:
    """Return the smallest norm whose square overflows. Narrower dtypes are summed in float32."""
    return 2.0**512 if dtype in (torch.float64, torch.complex128) else 2.0**64


def total_norm(gradients: Iterable[torch.Tensor]) -> float:
    """Return the norm of all ``gradients`` together. Synchronizes with the device once per tensor."""
    plain = (as_real(gradient.detach()) for gradient in gradients)
    return hypot(*(torch.linalg.vector_norm(tensor, dtype=torch.float64).item() for tensor in plain))


def _norms(group: _Group, tensors: list[torch.Tensor], power: float, dtype: Any) -> torch.Tensor:
    if group.is_joined:
        norms: torch.Tensor = torch.linalg.vector_norm(_rows(tensors), power, 1, dtype=dtype)
        return norms
    return torch.stack(internals.norms_of_all(tensors, power, dtype=dtype))


def _rows(tensors: list[torch.Tensor]) -> torch.Tensor:
    return torch.stack(tensors).reshape(len(tensors), -1)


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
            indices, _ = self._passes[-1]
            self._passes[-1] = indices, list(norms)

    def values(self) -> list[float]:
        """Return one norm per parameter, combined over the step's passes."""
        values = [0.0] * self._size
        for indices, norms in self._passes:
            on_host = norms if isinstance(norms, list) else norms.tolist()
            for index, norm in zip(indices, on_host, strict=True):
                values[index] = hypot(values[index], norm) if values[index] else norm
        return values
