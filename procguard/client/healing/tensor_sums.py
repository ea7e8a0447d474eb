"""Checksums tensors on their device, so that comparing a GPU state does not copy it to the host.

As in ``state_checksum``, a tensor's memory is viewed as a matrix of 64-bit words, and each row and column is
summed. This takes two reductions per tensor, and one copy to the host for all tensors.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

WORD_BYTES = 8


def device_sums(tensors: Sequence[torch.Tensor], row_bytes: int) -> list[bytes]:
    """Return each tensor's row sums and column sums, followed by the bytes that do not fill a row."""
    with torch.no_grad():
        parts = [_tensor_sums(tensor, row_bytes) for tensor in tensors]
        home = tensors[0].device  # the tensors may be on several devices
        together = torch.cat([part.to(home) for part in parts]).cpu().numpy().tobytes()
    sums = []
    start = 0
    for part in parts:
        sums.append(together[start : start + len(part)])
        start += len(part)
    return sums


def _tensor_sums(tensor: torch.Tensor, row_bytes: int) -> torch.Tensor:
    flat = tensor.detach().resolve_conj().resolve_neg().contiguous().reshape(-1).view(torch.uint8)
    rows = len(flat) // row_bytes
    tail = flat[rows * row_bytes :]
    if not rows:
        return tail
    if flat.storage_offset() % WORD_BYTES:  # an unaligned view into a larger tensor
        flat = flat.clone()
    words = flat[: rows * row_bytes].view(torch.int64).view(rows, -1)
    return torch.cat([words.sum(1).view(torch.uint8), words.sum(0).view(torch.uint8), tail])
