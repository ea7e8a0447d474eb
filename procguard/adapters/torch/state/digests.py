"""Hashes every byte of a tensor, on the device that holds it. A sample could miss a change."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b

import numpy as np
import torch

from procguard.arrays.device_sums import device_sums
from procguard.arrays.dtensors import local
from procguard.arrays.sums import HALF_BITS, ROW_BYTES, WEIGHTS, WORD_BYTES

DIGEST_BYTES = 16
BLOCK_ROWS = 128
"""A block of rows stays in the CPU cache while it is read twice."""
UPLOADED_BYTES = 8192 * ROW_BYTES
_OF_WORDS, _OF_HALVES = np.frombuffer(WEIGHTS, "<i8").reshape(2, -1)


def digests(tensors: Sequence[torch.Tensor]) -> list[bytes]:
    """Return a digest of the dtype, shape and local data of each dense tensor, whatever its device.

    The data is reduced to the weighted row sums of ``procguard.arrays.sums``, which no pattern can cancel.
    """
    data = [local(each).detach() for each in tensors]
    on_device = [each for each in data if not each.is_cpu]
    of_devices = iter(_device_sums(on_device) if on_device else ())
    return [_hash(each, _host_sums(each) if each.is_cpu else next(of_devices)) for each in data]


def digest_on(device: torch.device, tensor: torch.Tensor) -> bytes:
    """Return the digest of a contiguous host tensor, computed on a device a piece at a time.

    A GPU reads pinned memory several times faster than a CPU core computes these sums.
    """
    pieces = tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8).split(UPLOADED_BYTES)
    return _hash(tensor, b"".join(_device_sums([each.to(device, non_blocking=True)])[0] for each in pieces))


def _host_sums(tensor: torch.Tensor) -> bytes:
    """Return the weighted sum of each whole row, and the remaining bytes."""
    dense = tensor.resolve_conj().resolve_neg().contiguous()
    memory = dense.as_strided((dense.numel(),), (1,)).view(torch.uint8).numpy()
    end = len(memory) - len(memory) % ROW_BYTES
    if not end:
        return bytes(memory)
    words, sums = memory[:end].view("<i8").reshape(-1, len(_OF_WORDS)), []
    halves = np.empty_like(words[:BLOCK_ROWS])
    for start in range(0, len(words), BLOCK_ROWS):
        block = words[start : start + BLOCK_ROWS]
        of_words = np.einsum("ij,j->i", block, _OF_WORDS)
        upper = np.right_shift(block, HALF_BITS, out=halves[: len(block)])
        sums.append((of_words + np.einsum("ij,j->i", upper, _OF_HALVES)).tobytes())
    return b"".join((*sums, memory[end:].tobytes()))


def _device_sums(tensors: Sequence[torch.Tensor]) -> list[bytes]:
    """Return what ``_host_sums`` would. That skips the plain sums, which would take half as long again."""
    found = []
    for tensor, sums in zip(tensors, device_sums(tensors, ROW_BYTES, WEIGHTS), strict=True):
        rows, rest = divmod(tensor.nbytes, ROW_BYTES)
        found.append(sums[: rows * WORD_BYTES] + sums[len(sums) - rest :])
    return found


def _hash(tensor: torch.Tensor, sums: bytes) -> bytes:
    return blake2b(f"{tensor.dtype}{tuple(tensor.shape)}".encode() + sums, digest_size=DIGEST_BYTES).digest()
