"""Records how a function rearranges a state dict, by running it on meta tensors, which have no memory.

A tensor's storage and strides describe any sequence of slices and transposes. So only the operations that
create a new storage need to be followed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from procguard.adapters.torch.internals.tensors import version_of
from procguard.snapshots.export.conversion import CannotConvert, Concatenation, Conversion, View

StateDict = dict[str, torch.Tensor]
DTYPE = torch.float64
"""No conversion casts to this dtype, so every cast is noticed."""
COPIES = frozenset(
    [
        *(torch.Tensor.contiguous, torch.Tensor.clone, torch.Tensor.reshape, torch.Tensor.flatten),
        *(torch.clone, torch.reshape, torch.flatten),
    ]
)
"""These functions keep the row-major order of the elements."""


def trace_conversion(function: Callable[[StateDict], StateDict], shapes: dict[str, list[int]]) -> Conversion:
    """Raises ``CannotConvert`` if ``function`` does more than rename, select and concatenate."""
    weights = {name: torch.empty(shape, dtype=DTYPE, device="meta") for name, shape in shapes.items()}
    with _Tracer(weights) as tracer:
        results = function(dict(weights))
    saved: dict[str, str | View] = {}
    for name, tensor in results.items():
        if (view := tracer.view_of(tensor)) is None:
            raise CannotConvert(f"only Transformers can compute {name}")
        if isinstance(view.buffer, str) and tensor is weights[view.buffer]:
            saved[name] = view.buffer
        else:
            saved[name] = view
    return Conversion(shapes, saved, tracer.concatenations)


class _Tracer(TorchFunctionMode):
    def __init__(self, weights: StateDict) -> None:
        super().__init__()
        self.concatenations: list[Concatenation] = []
        self._buffers: dict[Any, str | int] = {
            tensor.untyped_storage(): name for name, tensor in weights.items()
        }

    def view_of(self, tensor: torch.Tensor) -> View | None:
        """Return None for a tensor that was computed, cast, or changed in place."""
        buffer = self._buffers.get(tensor.untyped_storage())
        if buffer is None or tensor.dtype != DTYPE or version_of(tensor):
            return None
        return View(buffer, list(tensor.shape), list(tensor.stride()), int(tensor.storage_offset()))

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        if func in COPIES and result.untyped_storage() not in self._buffers:
            return self._record(result, [args[0]], 0)
        if func in (torch.cat, torch.stack):
            return self._record_join(result, *args, **kwargs)
        return result

    def _record_join(
        self, result: torch.Tensor, tensors: Sequence[torch.Tensor], dim: int = 0
    ) -> torch.Tensor:
        # In memory, stacking along a dimension equals concatenating along it.
        return self._record(result, tensors, dim % result.ndim)

    def _record(self, result: torch.Tensor, parts: Sequence[torch.Tensor], dimension: int) -> torch.Tensor:
        """Return a row-major replacement for ``result``, which is known if all of its parts are."""
        views = [view for view in map(self.view_of, parts) if view is not None]
        if len(views) < len(parts):
            return result
        buffer = result.new_empty(result.shape)
        self._buffers[buffer.untyped_storage()] = len(self.concatenations)
        self.concatenations.append(Concatenation(views, dimension))
        return buffer
