"""Copies several small tensors to the host with a single synchronization."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from itertools import islice

import torch


class Readback:
    """An asynchronous device-to-host copy on the current stream. ``values`` blocks until it completes."""

    def __init__(self, tensors: Mapping[Hashable, torch.Tensor]) -> None:
        self._sizes = {key: tensor.numel() for key, tensor in tensors.items()}
        device = next(iter(tensors.values())).device
        # The tensors may have a complex dtype
        parts = [tensor.real.reshape(-1) for tensor in tensors.values()]
        self._host = torch.cat([part.to(device, torch.float32) for part in parts])
        self._copied = None
        if device.type == "cuda":
            self._host = self._host.to("cpu", non_blocking=True)  # into pinned memory
            self._copied = torch.cuda.current_stream(device).record_event()

    def values(self) -> dict[Hashable, list[float]]:
        if self._copied is not None:
            self._copied.synchronize()
        elements = iter(self._host.tolist())
        return {key: list(islice(elements, size)) for key, size in self._sizes.items()}
