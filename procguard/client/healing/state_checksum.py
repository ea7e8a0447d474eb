"""Two 64-bit checksums of a state dict, independent of the order of its keys.

They detect faulty memory and replicas that have diverged. They are not cryptographic, so equal checksums must
never decide that an array is not copied.

Each value is hashed with its key path, so swapped values are detected. For an array, the sums of
``procguard.arrays.sums`` are hashed with its dtype and shape:

- The *plain* checksum takes the row and column sums. They detect any flipped bit and any two swapped words,
  but are equal for float64 ``x`` and ``-x``, for example. Earlier releases know only this checksum.
- The *weighted* checksum also takes the weighted row sums.

Only noncontiguous arrays are copied. GPU tensors are summed on the GPU, with the same result.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import Any, NamedTuple

from msgspec import msgpack

from procguard.arrays import sums as array_sums
from procguard.arrays.sums import ROW_BYTES, WEIGHTS, row_and_column_sums
from procguard.client.healing.stream import DEPTH_MAX, encode_leaf

SUM_BYTES = 8
SUM_MAX = (1 << 8 * SUM_BYTES) - 1
# Unused here, but kept importable for compatibility.
BLOCK_ROWS = array_sums.BLOCK_ROWS

DeviceSums = Callable[..., Sequence[bytes]]
"""Computes ``row_and_column_sums`` for GPU tensors, given the tensors, ``ROW_BYTES`` and any ``weights``."""
Path = tuple[str | int, ...]


class Sums(NamedTuple):
    plain: int
    weighted: int


def state_sum(state: Any, excluded: Collection[str], device_sums: DeviceSums) -> int:
    """Return only the plain checksum of ``state``, which takes less time. See ``state_sums``."""
    return _total(
        _hash(header, sums) for header, sums, _ in _leaf_sums(state, excluded, device_sums, weights=b"")
    )


def state_sums(state: Any, excluded: Collection[str], device_sums: DeviceSums) -> Sums:
    """Return both checksums of ``state``, reading it once.

    Args:
        excluded: keys or dotted key paths to skip, at any depth. For example, ``"loader"`` skips
            ``state["loader"]`` and ``state["user"]["loader"]``.

    Raises:
        UnsupportedState: the state contains an object that cannot be serialized.
    """
    plain = []
    weighted = []
    for header, sums, rows in _leaf_sums(state, excluded, device_sums, WEIGHTS):
        weighted_bytes = rows * SUM_BYTES  # the weighted row sums come first
        plain_hash = _hash(header, sums[weighted_bytes:])
        plain.append(plain_hash)
        weighted.append(_hash(header + plain_hash, sums[:weighted_bytes]))
    return Sums(_total(plain), _total(weighted))


def _hash(header: bytes, content: bytes) -> bytes:
    hashed = blake2b(header, digest_size=SUM_BYTES)
    hashed.update(content)
    return hashed.digest()


def _total(hashes: Iterable[bytes]) -> int:
    """Add up the hashes, which makes the result independent of their order."""
    return sum(int.from_bytes(digest, "big") for digest in hashes) & SUM_MAX


def _leaf_sums(
    state: Any, excluded: Collection[str], device_sums: DeviceSums, weights: bytes
) -> Iterator[tuple[bytes, bytes, int]]:
    """Yield each leaf's encoded path and structure, its sums or bytes, and its number of summed rows."""
    on_device = []
    for path, value in _leaves(state, (), ".", [f".{name}." for name in excluded]):
        node, memory = encode_leaf(value, path)
        keys = [key if isinstance(key, int) else key.encode("utf-8", "surrogatepass") for key in path]
        header = msgpack.encode([keys, node])
        if memory is None:
            yield header, b"", 0
        elif getattr(getattr(value, "device", None), "type", "cpu") != "cpu":
            # Sum these together at the end, so that all results reach the host in one copy.
            on_device.append((header, value))
        elif type(value) is bytes:
            yield header, value, 0
        else:
            yield header, row_and_column_sums(memory(), weights), value.nbytes // ROW_BYTES
    if on_device:
        tensors = [value for _, value in on_device]
        # Callers of ``state_sum`` may pass a function that takes no weights.
        sums = device_sums(tensors, ROW_BYTES, weights) if weights else device_sums(tensors, ROW_BYTES)
        for (header, value), tensor_sums in zip(on_device, sums, strict=True):
            yield header, tensor_sums, value.nbytes // ROW_BYTES


def _leaves(value: Any, path: Path, name: str, excluded: Sequence[str]) -> Iterator[tuple[Path, Any]]:
    """Yield each leaf with its path. ``name`` is ``path`` as a string, such as ``".model.bias."``."""
    if any(pattern in name for pattern in excluded):
        return
    children: Any = None
    if len(path) < DEPTH_MAX:  # a deeper container is yielded as a leaf, and rejected later
        if isinstance(value, dict) and all(type(key) in (str, int) for key in value):
            children = value.items()
        elif type(value) in (list, tuple):
            children = enumerate(value)
    if children is None:
        yield path, value
        return
    for key, child in children:
        yield from _leaves(child, (*path, key), f"{name}{key}.", excluded)
