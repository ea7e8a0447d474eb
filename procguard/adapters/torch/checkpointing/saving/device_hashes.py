"""A keyed hash of tensors that runs on their device, where PyTorch has no SHA-256.

It is a universal hash, like those inside UMAC and Poly1305. The memory is read as rows of 16-bit words, and
multiplied by a matrix of random integers. For any change to a row, at most one of the 2**26 values of a key
entry leaves a column of the product unchanged, so all five columns miss it with a probability of 2**-130. The
product is hashed again with another key, so that little has to reach the host. Every partial sum is an
integer of at most 2**53, so float64 is exact in any order of summation.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

import torch

ROW_WORDS = 1 << 13
KEY_BITS = 26
COLUMNS = 5
ROUNDS = 2
BLOCK_ROWS = 1024
"""A block takes 64 MiB of temporary memory as float64."""


def is_hashable(tensor: torch.Tensor) -> bool:
    """Return whether a contiguous tensor consists of whole, aligned words."""
    return not (tensor.nbytes % 2 or tensor.data_ptr() % 2)


class DeviceHasher:
    """Hashes tensors with its own random keys.

    Only hashes from the same object, and of tensors with the same size and device, are comparable.
    """

    def __init__(self) -> None:
        self._keys: dict[torch.device, torch.Tensor] = {}

    def hashes(self, tensors: Sequence[torch.Tensor]) -> list[bytes]:
        """Hash contiguous tensors, with one transfer to the host."""
        if not tensors:
            return []
        parts = [self._hash(tensor.detach()).to(tensors[0].device) for tensor in tensors]
        on_host = torch.cat(parts).cpu().split([len(part) for part in parts])
        return [sums.numpy().tobytes() for sums in on_host]

    def _hash(self, tensor: torch.Tensor) -> torch.Tensor:
        if tensor.device not in self._keys:
            self._keys[tensor.device] = _random_keys().to(tensor.device)
        for key in self._keys[tensor.device]:
            words = tensor.view(-1).view(torch.int16)
            end = len(words) - len(words) % ROW_WORDS
            blocks = [*words[:end].view(-1, ROW_WORDS).split(BLOCK_ROWS), words[None, end:]]
            tensor = torch.cat([block.double() @ key[: block.shape[1]] for block in blocks if block.numel()])
        return tensor


def _random_keys() -> torch.Tensor:
    """Return keys from the operating system's RNG, because the script's RNG state must not change."""
    numbers = torch.frombuffer(bytearray(os.urandom(4 * ROUNDS * ROW_WORDS * COLUMNS)), dtype=torch.int32)
    return (numbers >> (32 - KEY_BITS)).double().view(ROUNDS, ROW_WORDS, COLUMNS)
