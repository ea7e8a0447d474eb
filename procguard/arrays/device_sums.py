"""Checksums tensors on their device, so that comparing a GPU state does not copy it to the host.

As in ``sums``, a tensor's memory is viewed as a matrix of 64-bit words, and each row and column is summed.
Those sums miss many permutations, so with ``weights``, each row also gets a sum with pseudorandom factors.
The sums of all tensors reach the host in one copy.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from procguard.arrays.sums import HALF_BITS, WORD_BYTES

WEIGHTED_BYTES_MAX = 32 << 20
"""How much of a tensor is multiplied by the weights at a time. That takes twice as much temporary memory."""


def device_sums(tensors: Sequence[torch.Tensor], row_bytes: int, weights: bytes = b"") -> list[bytes]:
    """Return what ``sums.row_and_column_sums`` would return for each tensor's memory."""
    with torch.no_grad():
        weights_by_device = {}
        if weights:
            on_host = torch.frombuffer(bytearray(weights), dtype=torch.int64).view(2, -1)
            weights_by_device = {
                device: on_host.to(device) for device in {tensor.device for tensor in tensors}
            }
        parts = [_tensor_sums(tensor, row_bytes, weights_by_device.get(tensor.device)) for tensor in tensors]
        home = tensors[0].device  # the tensors may be on several devices
        together = torch.cat([part.to(home) for part in parts]).cpu().numpy().tobytes()
    sums = []
    start = 0
    for part in parts:
        sums.append(together[start : start + len(part)])
        start += len(part)
    return sums


def _tensor_sums(tensor: torch.Tensor, row_bytes: int, weights: torch.Tensor | None) -> torch.Tensor:
    """Return one tensor's sums as bytes on its device. ``weights`` has the two rows of ``sums.WEIGHTS``."""
    flat = tensor.detach().resolve_conj().resolve_neg().contiguous().reshape(-1).view(torch.uint8)
    rows = len(flat) // row_bytes
    tail = flat[rows * row_bytes :]
    if not rows:
        return tail
    if flat.storage_offset() % WORD_BYTES:  # an unaligned view into a larger tensor
        flat = flat.clone()
    words = flat[: rows * row_bytes].view(torch.int64).view(rows, -1)
    sums = []
    if weights is not None:
        for block in words.split(WEIGHTED_BYTES_MAX // row_bytes):
            # Each word and its upper half get their own weight, or changes to the highest bits would
            # overflow and cancel.
            sums.append((block >> HALF_BITS).mul_(weights[1]).add_(block * weights[0]).sum(1))
    sums += [words.sum(1), words.sum(0)]
    return torch.cat([*(tensor.view(torch.uint8) for tensor in sums), tail])
