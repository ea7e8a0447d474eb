"""Two 64-bit checksums of a state dict, independent of the order of its keys.

They detect faulty memory and replicas that have diverged. They are not cryptographic, so equal checksums must
never decide that an array is not copied.

Each value is hashed with its key path, so swapped values are detected. An array's memory is viewed as a
matrix of 64-bit words with ``ROW_BYTES`` per row. Sums of these words (modulo 2**64) are hashed with the
array's dtype and shape:

- The *plain* checksum takes the row and column sums. They detect any flipped bit and any two swapped words,
  but are equal for many block masks and permutation matrices, and for float64 ``x`` and ``-x``. Earlier
  releases know only this checksum.
- The *weighted* checksum takes one sum per row, in which each word and its upper half have pseudorandom
  weights. Whatever the change to a row, only one choice of weights in 2**33 would miss it. Without the upper
  halves, changes to the highest bits, such as signs, would overflow and cancel.

Only noncontiguous arrays are copied. GPU tensors are summed on the GPU, with the same result.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from hashlib import blake2b, shake_256
from typing import Any, NamedTuple

from msgspec import msgpack

from procguard.client.healing.stream import DEPTH_MAX, encode_leaf

ROW_BYTES = 4 << 10
BLOCK_ROWS = 64
"""Rows are summed in blocks of this size, which fit in the CPU cache."""
SUM_BYTES = 8
SUM_MAX = (1 << 8 * SUM_BYTES) - 1
HALF_BITS = 32
WEIGHTS = shake_256(b"procguard state checksum").digest(2 * ROW_BYTES)
"""Two rows of little-endian words: the weights of a row's words, and those of their upper halves."""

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
    plain, weighted = [], []
    for header, sums, rows in _leaf_sums(state, excluded, device_sums, WEIGHTS):
        plain.append(_hash(header, sums[rows * SUM_BYTES :]))
        weighted.append(_hash(header + plain[-1], sums[: rows * SUM_BYTES]))
    return Sums(_total(plain), _total(weighted))


def _hash(header: bytes, content: bytes) -> bytes:
    hashed = blake2b(header, digest_size=SUM_BYTES)
    hashed.update(content)
    return hashed.digest()


def _total(hashes: Iterable[bytes]) -> int:
    return sum(int.from_bytes(each, "big") for each in hashes) & SUM_MAX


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
            on_device.append((header, value))
        elif type(value) is bytes:
            yield header, value, 0
        else:
            yield header, row_and_column_sums(memory(), weights), value.nbytes // ROW_BYTES
    if on_device:
        tensors = [value for _, value in on_device]
        # Callers of ``state_sum`` may pass a function that takes no weights.
        sums = device_sums(tensors, ROW_BYTES, weights) if weights else device_sums(tensors, ROW_BYTES)
        for (header, value), its_sums in zip(on_device, sums, strict=True):
            yield header, its_sums, value.nbytes // ROW_BYTES


def _leaves(value: Any, path: Path, name: str, excluded: Sequence[str]) -> Iterator[tuple[Path, Any]]:
    """Yield each leaf with its path. ``name`` is ``path`` as a string, such as ``".model.bias."``."""
    if any(each in name for each in excluded):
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


def row_and_column_sums(memory: memoryview, weights: bytes = b"") -> bytes:
    """Return any weighted row sums, the row sums, the column sums and the bytes after the last whole row."""
    rows, rest = divmod(len(memory), ROW_BYTES)
    tail = bytes(memory[len(memory) - rest :])
    if not rows:
        return tail
    numpy = sys.modules["numpy"]  # already imported if an array exists
    words = numpy.frombuffer(memory, "<i8", rows * ROW_BYTES // 8).reshape(rows, -1)
    of_rows, of_columns = numpy.empty(rows, "<i8"), numpy.zeros(words.shape[1], "<i8")
    weighted = numpy.zeros(rows if weights else 0, "<i8")
    halves = numpy.empty_like(words[:BLOCK_ROWS])
    of_words, of_halves = numpy.frombuffer(weights, "<i8").reshape(2, len(weights) // 16)
    for start in range(0, rows, BLOCK_ROWS):
        piece = words[start : start + BLOCK_ROWS]
        numpy.add.reduce(piece, axis=1, out=of_rows[start : start + BLOCK_ROWS])
        of_columns += numpy.add.reduce(piece, axis=0)
        if weights:
            its_sums = weighted[start : start + BLOCK_ROWS]
            its_sums += numpy.einsum("ij,j->i", piece, of_words)
            its_sums += numpy.einsum(
                "ij,j->i", numpy.right_shift(piece, HALF_BITS, out=halves[: len(piece)]), of_halves
            )
    return b"".join((weighted.tobytes(), of_rows.tobytes(), of_columns.tobytes(), tail))
