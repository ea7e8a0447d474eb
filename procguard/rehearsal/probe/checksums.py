"""Checksums of tensors. The script may configure PyTorch before importing it, so this imports it late.

A rehearsal records them for the weights and batches of each update, to compare runs with and without faults.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

SAMPLE_ELEMENTS = 256
GRADIENTS_SAMPLED = 32
ELEMENTS_PER_GRADIENT = 16
ITEMS_MAX = 16
DEPTH_MAX = 4


def full_checksum(tensors: Iterable[Any]) -> int:
    """Return a checksum of every element. A GPU sums its tensors' bits, so that it need not copy them."""
    import torch

    checksum = 0
    sums = []
    for tensor in _plain(tensors):
        content = tensor.contiguous().view(-1).as_strided((tensor.numel(),), (1,)).view(torch.uint8)
        if content.is_cpu:
            checksum = zlib.crc32(content.numpy(), checksum)
            continue
        if content.numel() % 4 == 0 and content.storage_offset() % 4 == 0:
            content = content.view(torch.int32)
        sums.append(content.sum(dtype=torch.int32))
    return zlib.crc32(str([total.item() for total in sums]).encode(), checksum)


def sampled_checksum(tensors: Iterable[Any]) -> int:
    """Return a checksum of evenly spaced elements. The stride is odd, so that it varies the column."""
    samples = [
        tensor.reshape(-1)[:: tensor.numel() // SAMPLE_ELEMENTS | 1].cpu() for tensor in _plain(tensors)
    ]
    return full_checksum(samples)


def gradient_sample(parameters: Iterable[Any]) -> list[float]:
    """Return evenly spaced elements of the dense gradients, or nothing if one of those is not finite."""
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    dense = [gradient for gradient in gradients if gradient.is_floating_point() and not gradient.is_sparse]
    sample: list[float] = []
    for gradient in _plain(dense[:: len(dense) // GRADIENTS_SAMPLED | 1]):
        sample += gradient.reshape(-1)[:: gradient.numel() // ELEMENTS_PER_GRADIENT | 1].tolist()
    return sample if all(map(math.isfinite, sample)) else []


def batch_checksum(batch: Any) -> int:
    """Return a checksum of samples of a batch's tensors, or 0 if it has none."""
    try:
        tensors = list(_tensors_in(batch, 0))
        return sampled_checksum(tensors) if tensors else 0
    except Exception:  # noqa: BLE001  # the weights still show an unusual batch
        return 0


def _tensors_in(value: Any, depth: int) -> Iterator[Any]:
    import torch

    if isinstance(value, Mapping):
        value = [value[key] for key in sorted(value, key=str)]
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, (list, tuple)) and depth < DEPTH_MAX:
        for item in value[:ITEMS_MAX]:
            yield from _tensors_in(item, depth + 1)


def _plain(tensors: Iterable[Any]) -> Iterator[Any]:
    """Yield the dense data of each tensor, such as the local shard of a ``DTensor``."""
    import torch

    for tensor in tensors:
        if not isinstance(tensor, torch.Tensor) or torch.nn.parameter.is_lazy(tensor):
            continue
        if hasattr(tensor, "__tensor_flatten__"):
            yield from _plain(getattr(tensor, name) for name in tensor.__tensor_flatten__()[0])
        elif tensor.is_sparse:
            yield from _plain([tensor.detach().coalesce().values()])
        elif tensor.layout is torch.strided and not (
            tensor.is_meta or tensor.is_nested or tensor.is_quantized
        ):
            has_memory = tensor.numel() and tensor.untyped_storage().nbytes()  # FSDP frees weights
            if has_memory:
                yield tensor.detach().as_subclass(torch.Tensor)
