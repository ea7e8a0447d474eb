"""Sums of tensors where they are, so that a state on a GPU need not come to the host to be compared.

``client/checkpoint/state_checksum`` says what is summed, and why: 64-bit words in rows, whose sums count, and
those of their columns. Two reductions a tensor, and one copy to the host for all of them.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

WORD_BYTES = 8


def device_sums(tensors: Sequence[torch.Tensor], row_bytes: int) -> list[bytes]:
    """For each tensor the sums of its rows, of its columns, and the bytes after its last whole row."""
    with torch.no_grad():
        parts = [_parts(tensor, row_bytes) for tensor in tensors]
        home = tensors[0].device  # a process may use several
        together = torch.cat([part.to(home) for part in parts]).cpu().numpy().tobytes()
    sums = []
    start = 0
    for part in parts:
        sums.append(together[start : start + len(part)])
        start += len(part)
    return sums


def _parts(tensor: torch.Tensor, row_bytes: int) -> torch.Tensor:
    flat = tensor.detach().resolve_conj().resolve_neg().contiguous().reshape(-1).view(torch.uint8)
    rows = len(flat) // row_bytes
    tail = flat[rows * row_bytes :]
    if not rows:
        return tail
    if flat.storage_offset() % WORD_BYTES:  # part of a larger one
        flat = flat.clone()
    words = flat[: rows * row_bytes].view(torch.int64).view(rows, -1)
    return torch.cat([words.sum(1).view(torch.uint8), words.sum(0).view(torch.uint8), tail])
