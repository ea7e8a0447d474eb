"""Reduces an array's memory to sums, many times faster than a hash function could read it.

The memory is viewed as a matrix of 64-bit words with ``ROW_BYTES`` per row, and all sums are modulo 2**64.
Plain row and column sums are equal for many block masks and permutations. A *weighted* row sum gives each
word and its upper half a pseudorandom weight. Whatever the change to a row, only one choice of weights in
2**33 would miss it. Without the upper halves, changes to the highest bits would overflow and cancel.

These sums are the input of the checksums with which replicas compare their state.
"""

from __future__ import annotations

import sys
from hashlib import shake_256

WORD_BYTES = 8
ROW_BYTES = 4 << 10
BLOCK_ROWS = 128
"""Rows are summed in blocks of this size, which fit in the CPU cache."""
HALF_BITS = 32
WEIGHTS = shake_256(b"procguard state checksum").digest(2 * ROW_BYTES)
"""Two rows of little-endian words: the weights of a row's words, and those of their upper halves."""


def row_and_column_sums(memory: memoryview, weights: bytes = b"") -> bytes:
    """Return any weighted row sums, the row sums, the column sums and the bytes after the last whole row."""
    rows, rest = divmod(len(memory), ROW_BYTES)
    tail = bytes(memory[len(memory) - rest :])
    if not rows:
        return tail
    numpy = sys.modules["numpy"]  # already imported if an array exists
    words = numpy.frombuffer(memory, "<i8", rows * ROW_BYTES // 8).reshape(rows, -1)
    row_sums = numpy.empty(rows, "<i8")
    column_sums = numpy.zeros(words.shape[1], "<i8")
    weighted = numpy.zeros(rows if weights else 0, "<i8")
    halves = numpy.empty_like(words[:BLOCK_ROWS])
    word_weights, half_weights = numpy.frombuffer(weights, "<i8").reshape(2, len(weights) // 16)
    for start in range(0, rows, BLOCK_ROWS):
        block = words[start : start + BLOCK_ROWS]
        if weights:  # first, so that the multiplications overlap with the wait for memory
            block_sums = weighted[start : start + BLOCK_ROWS]
            block_sums += numpy.einsum("ij,j->i", block, word_weights)
            upper_halves = numpy.right_shift(block, HALF_BITS, out=halves[: len(block)])
            block_sums += numpy.einsum("ij,j->i", upper_halves, half_weights)
        numpy.add.reduce(block, axis=1, out=row_sums[start : start + BLOCK_ROWS])
        column_sums += numpy.add.reduce(block, axis=0)
    return b"".join((weighted.tobytes(), row_sums.tobytes(), column_sums.tobytes(), tail))
