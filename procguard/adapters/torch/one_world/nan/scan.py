"""Finds trained parameters that were finite and are now NaN.

Reading all of them waits for the device, so each step only samples a few. A NaN reaches almost all weights
within one or two steps.

``NanWatch`` calls ``sample`` after a step, and ``read_all`` before a snapshot, which must not hold a new NaN.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable
from itertools import repeat
from operator import attrgetter
from typing import Any, NamedTuple

import torch

from procguard.adapters.torch.state.signatures import is_dense
from procguard.arrays.complex_views import as_real
from procguard.arrays.dtensors import local

SAMPLED_TENSORS = 4
SAMPLED_ELEMENTS = 64
BATCHED_TENSORS_MIN = 128
SMALL_NUMEL = 1 << 14
_BATCHED_DTYPES = (torch.float64, torch.float32, torch.float16, torch.bfloat16)


class Finding(NamedTuple):
    has_nan: bool
    has_new_infinity: bool
    """An infinity is either a mask or becomes NaN in the next step, so only a new one skips a snapshot."""


class _Sample(NamedTuple):
    step: int
    has_nan: torch.Tensor
    event: Any
    """The CUDA event after which ``has_nan`` is in host memory, or None on other devices."""

    def has_arrived(self) -> bool:
        return self.event is None or bool(self.event.query())


class WeightScan:
    """Reads or samples the parameters of one rank.

    A parameter counts from the first time that all its values are finite, so a mask of ``-inf`` never does.

    Attributes:
        started_with_nan: whether a parameter was NaN when the scan was created.
    """

    def __init__(self, parameters: Callable[[], Iterable[torch.Tensor]]) -> None:
        self._parameters = parameters
        self._finite: set[int] = set()
        self._infinite: set[int] = set()
        self._sampled: list[torch.Tensor] = []
        self._pending = deque[_Sample]()
        self.started_with_nan = any(map(_has_nan, self._non_finite()))

    def read_all(self) -> Finding:
        changed = [parameter for parameter in self._non_finite() if id(parameter) in self._finite]
        known, self._infinite = self._infinite, set(map(id, changed))
        return Finding(any(map(_has_nan, changed)), not self._infinite <= known)

    def has_nan_state(self, optimizer: Any) -> bool:
        """Return whether the optimizer's state of a finite parameter holds a NaN."""
        states = (state for key, state in getattr(optimizer, "state", {}).items() if id(key) in self._finite)
        values = (value for state in states if isinstance(state, dict) for value in state.values())
        return any(
            isinstance(value, torch.Tensor) and _is_readable(value) and _has_nan(value) for value in values
        )

    def sample(self, step: int) -> None:
        """Begin to read a few values, without waiting for the device."""
        tensors = [_values(tensor) for tensor in self._sampled if is_dense(tensor)]
        if not tensors or any(tensor.device != tensors[0].device for tensor in tensors):
            return
        has_nan = torch.cat([_first_row(tensor) for tensor in tensors]).isnan().any()
        event = None
        if has_nan.is_cuda:
            stream = torch.cuda.current_stream(has_nan.device)
            has_nan = has_nan.to("cpu", non_blocking=True)
            event = stream.record_event()
        self._pending.append(_Sample(step, has_nan, event))

    def sampled_nan(self) -> int | None:
        """Return the first step with a NaN among the samples that have arrived since the last call."""
        steps = []
        while self._pending and self._pending[0].has_arrived():
            step, has_nan, _ = self._pending.popleft()
            if has_nan:
                steps.append(step)
        return min(steps, default=None)

    def _non_finite(self) -> list[torch.Tensor]:
        """Return the parameters with a NaN or an infinity. Remember the others, and choose some to sample."""
        by_device: dict[torch.device, list[torch.Tensor]] = {}
        parameters = list(self._parameters())
        is_batched = _are_many_and_plain(parameters)
        if is_batched:
            by_device[parameters[0].device] = parameters
        else:
            for parameter in filter(_is_readable, parameters):
                by_device.setdefault(local(parameter).device, []).append(parameter)
        found: list[torch.Tensor] = []
        for device, tensors in by_device.items():
            finite = tensors
            if non_finite := _find_non_finite(_without_small_finite(tensors) if is_batched else tensors):
                found += non_finite
                excluded = set(map(id, non_finite))
                finite = [tensor for tensor in tensors if id(tensor) not in excluded]
            self._finite.update(map(id, finite))
            if finite and device.type in ("cpu", "cuda"):
                self._sampled = finite[:: -math.ceil(len(finite) / SAMPLED_TENSORS)]
        return found


def _find_non_finite(tensors: list[torch.Tensor]) -> list[torch.Tensor]:
    """Return those with a NaN or an infinity. All must be on one device."""
    if not tensors:
        return []
    # A sum reads a tensor once and needs no memory, but it can overflow.
    sums = torch.stack([_values(tensor).sum() for tensor in tensors]).tolist()
    return [
        tensor
        for tensor, total in zip(tensors, sums, strict=True)
        if not (math.isfinite(total) or torch.stack(_values(tensor).aminmax()).isfinite().all())
    ]


def _are_many_and_plain(tensors: list[torch.Tensor]) -> bool:
    """Return True if all are readable and on one device, without a Python call for each."""
    if len(tensors) < BATCHED_TENSORS_MIN or set(map(type, tensors)) != {torch.nn.Parameter}:
        return False
    kinds = set(map(attrgetter("device", "layout", "is_nested", "dtype"), tensors))
    device = tensors[0].device
    return (
        device.type in ("cpu", "cuda")
        and kinds <= {(device, torch.strided, False, dtype) for dtype in _BATCHED_DTYPES}
        and all(map(torch.Tensor.numel, tensors))
        and all(map(torch.UntypedStorage.nbytes, map(torch.Tensor.untyped_storage, tensors)))
        and not any(map(hasattr, tensors, repeat("ds_tensor")))
    )


def _without_small_finite(tensors: list[torch.Tensor]) -> list[torch.Tensor]:
    """Drop the small tensors if their common norm is finite. For those, a call costs more than its work."""
    small = [tensor for tensor in tensors if tensor.numel() <= SMALL_NUMEL]
    # By default, PyTorch does not use its batched kernel for an ``nn.Parameter``.
    if len(small) >= BATCHED_TENSORS_MIN and torch.nn.utils.get_total_norm(small, foreach=True).isfinite():
        return [tensor for tensor in tensors if tensor.numel() > SMALL_NUMEL]
    return tensors


def _is_readable(tensor: torch.Tensor) -> bool:
    is_float = tensor.is_complex() or (tensor.is_floating_point() and tensor.dtype.itemsize > 1)
    return is_float and is_dense(tensor) and bool(local(tensor).numel())


def _values(tensor: torch.Tensor) -> torch.Tensor:
    values: torch.Tensor = as_real(local(tensor).detach())
    return values


def _first_row(values: torch.Tensor) -> torch.Tensor:
    if values.ndim > 1 and values.numel():
        values = values[(0,) * (values.ndim - 1)]
    return values.reshape(-1)[:SAMPLED_ELEMENTS]


def _has_nan(tensor: torch.Tensor) -> bool:
    return bool(_values(tensor).max().isnan())
