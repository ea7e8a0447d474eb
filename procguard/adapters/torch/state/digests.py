"""Hashes every byte of a tensor, on the device that holds it. A sample could miss a change.

Snapshots use the digests to find changed tensors and those that several ranks share, and to verify copies.
"""

from __future__ import annotations

import ctypes
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cache, lru_cache
from hashlib import blake2b
from importlib import import_module
from typing import Any

import numpy as np
import torch

from procguard.adapters.torch import internals
from procguard.arrays.device_sums import device_sums
from procguard.arrays.dtensors import local
from procguard.arrays.sums import BLOCK_ROWS, HALF_BITS, ROW_BYTES, WEIGHTS, WORD_BYTES

DIGEST_BYTES = 16
UPLOADED_BYTES = 8192 * ROW_BYTES
JOINED_BYTES_MAX = 8 << 20
"""Smaller tensors are concatenated, because each digest costs a dozen operations."""
# Fixed random multipliers: one for each 64-bit word of a row, and one for that word's upper half.
_OF_WORDS, _OF_HALVES = np.frombuffer(WEIGHTS, "<i8").reshape(2, -1)


def digests(tensors: Sequence[torch.Tensor]) -> list[bytes]:
    """Return a digest of the dtype, shape and local data of each dense tensor, whatever its device.

    The data is reduced to the weighted row sums of ``procguard.arrays.sums``, which are much faster than a
    hash, and miss a change with a chance of 1 in 2**33. A *row* is ``ROW_BYTES`` consecutive bytes, whatever
    the shape.
    """
    data = [local(tensor).detach() for tensor in tensors]
    on_device = [tensor for tensor in data if not tensor.is_cpu]
    of_devices = iter(_device_sums(on_device) if on_device else ())
    return [_hash(tensor, _host_sums(tensor) if tensor.is_cpu else next(of_devices)) for tensor in data]


def joint_digest(tensors: Sequence[torch.Tensor]) -> bytes:
    """Return one digest of many plain tensors. It is faster than ``digests``, but depends on the devices."""
    forms = "".join([_form_text(tensor.dtype, tensor.shape) for tensor in tensors])
    total = blake2b(forms.encode(), digest_size=DIGEST_BYTES)
    if (xxhash := _xxhash()) is not None:
        of_host = xxhash.xxh3_128()
        for tensor in tensors:
            if tensor.is_cpu and tensor.nbytes:
                _add_host_tensor(of_host, tensor)
        total.update(of_host.digest())
        tensors = [tensor for tensor in tensors if not tensor.is_cpu]
    total.update(b"".join(digests([tensor for tensor in tensors if tensor.nbytes >= JOINED_BYTES_MAX])))
    for batch in _batches([tensor for tensor in tensors if tensor.nbytes < JOINED_BYTES_MAX]):
        with torch.no_grad():
            total.update(digests([internals.flatten_all(batch)])[0])
    return total.digest()


@lru_cache(maxsize=1024)
def _form_text(dtype: torch.dtype, shape: torch.Size) -> str:
    return f"{dtype}{tuple(shape)}"


@cache
def _xxhash() -> Any:
    """Return the ``xxhash`` module, or None if it is not installed.

    XXH3 is faster than a copy. The ``torch`` extra installs it, but PyTorch may come from elsewhere.
    """
    try:
        return import_module("xxhash")
    except ImportError:
        return None


def _add_host_tensor(total: Any, tensor: torch.Tensor) -> None:
    """Add a tensor's bytes to a running hash.

    Reads by address, because creating a view takes longer than hashing a small tensor.
    """
    if not tensor.is_contiguous() or tensor.is_conj() or tensor.is_neg():
        tensor = tensor.detach().resolve_conj().resolve_neg().contiguous()
    if tensor.untyped_storage().nbytes() < tensor.nbytes:
        raise RuntimeError(f"the storage of a tensor of shape {list(tensor.shape)} has been freed")
    total.update(_array_type(tensor.nbytes).from_address(tensor.data_ptr()))


@lru_cache(maxsize=1024)
def _array_type(length: int) -> Any:
    return ctypes.c_char * length


def _batches(tensors: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Group the tensors by device and dtype, into batches of about ``JOINED_BYTES_MAX``."""
    batches: dict[object, list[torch.Tensor]] = {}
    sizes = Counter[object]()
    for tensor in tensors:
        kind = (tensor.device, tensor.dtype)
        batches.setdefault(kind, []).append(tensor)
        sizes[kind] += tensor.nbytes
        if sizes[kind] >= JOINED_BYTES_MAX:
            del sizes[kind]
            yield batches.pop(kind)
    yield from batches.values()


def digest_on(device: torch.device, tensor: torch.Tensor) -> bytes:
    """Return the digest of a contiguous host tensor, computed on a device a piece at a time.

    A GPU reads pinned memory several times faster than a CPU core computes these sums.
    """
    pieces = tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8).split(UPLOADED_BYTES)
    return _hash(tensor, b"".join(_device_sums([piece.to(device, non_blocking=True)])[0] for piece in pieces))


def _host_sums(tensor: torch.Tensor) -> bytes:
    """Return the weighted sum of each whole row, and the remaining bytes."""
    dense = tensor.resolve_conj().resolve_neg().contiguous()
    memory = dense.as_strided((dense.numel(),), (1,)).view(torch.uint8).numpy()
    end = len(memory) - len(memory) % ROW_BYTES
    if not end:
        return bytes(memory)
    words = memory[:end].view("<i8").reshape(-1, len(_OF_WORDS))
    sums = []
    halves = np.empty_like(words[:BLOCK_ROWS])
    for start in range(0, len(words), BLOCK_ROWS):
        block = words[start : start + BLOCK_ROWS]
        of_words = np.einsum("ij,j->i", block, _OF_WORDS)
        upper = np.right_shift(block, HALF_BITS, out=halves[: len(block)])
        sums.append((of_words + np.einsum("ij,j->i", upper, _OF_HALVES)).tobytes())
    return b"".join((*sums, memory[end:].tobytes()))


def _device_sums(tensors: Sequence[torch.Tensor]) -> list[bytes]:
    """Return what ``_host_sums`` would.

    ``device_sums`` gives the weighted row sums, then plain sums, then the remaining bytes. The plain sums are
    cut out, because computing them would make ``_host_sums`` take half as long again.
    """
    found = []
    for tensor, sums in zip(tensors, device_sums(tensors, ROW_BYTES, WEIGHTS), strict=True):
        rows, rest = divmod(tensor.nbytes, ROW_BYTES)
        found.append(sums[: rows * WORD_BYTES] + sums[len(sums) - rest :])
    return found


def _hash(tensor: torch.Tensor, sums: bytes) -> bytes:
    return blake2b(f"{tensor.dtype}{tuple(tensor.shape)}".encode() + sums, digest_size=DIGEST_BYTES).digest()
