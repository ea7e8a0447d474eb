"""Reads the small results of a backward pass with at most one host synchronization."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from itertools import islice
from typing import Any

import torch


class Readback:
    """Copies one-dimensional tensors to the host asynchronously. ``values`` waits for all of them."""

    def __init__(self, tensors: Mapping[Any, torch.Tensor]) -> None:
        self._tensors = {
            key: tensor.real if tensor.is_complex() else tensor for key, tensor in tensors.items()
        }
        self._copied = None
        device = next(iter(tensors.values())).device
        if device.type == "cuda":
            joined = torch.cat([tensor.to(device, torch.float64) for tensor in self._tensors.values()])
            self._host = joined.to("cpu", non_blocking=True)  # into pinned memory
            self._copied = torch.cuda.current_stream(device).record_event()

    def values(self) -> dict[Hashable, list[float]]:
        if self._copied is None:
            return {key: tensor.tolist() for key, tensor in self._tensors.items()}
        self._copied.synchronize()
        elements = iter(self._host.tolist())
        return {key: list(islice(elements, tensor.numel())) for key, tensor in self._tensors.items()}
