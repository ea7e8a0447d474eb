"""Ordinary arrays that differ although their memory has equal row and column sums."""

from __future__ import annotations

import numpy as np


def block_masks(rng, dtype="f4"):
    """Return masks with one block in each row and column of blocks."""
    return [np.kron(each, np.ones((16, 64))).astype(dtype) for each in permutation_matrices(rng, size=16)]


def permutation_matrices(rng, dtype="f8", size=512):
    order = rng.permutation(size)
    other = order.copy()
    pair = rng.choice(size, 2, replace=False)
    other[pair] = order[pair[::-1]]
    return [np.eye(size, dtype=dtype)[each] for each in (order, other)]


def negated(rng, dtype="f8"):
    values = rng.standard_normal((2 * rng.integers(1, 20), 512)).astype(dtype)
    return [values, -values]


def flipped_rectangle(rng):
    """Return arrays that differ in one bit of the four words at the corners of a rectangle."""
    words = rng.integers(0, 1 << 63, (70, 512), "u8")
    corners = np.ix_(rng.choice(70, 2, replace=False), rng.choice(512, 2, replace=False))
    bit = np.uint64(1) << np.uint64(rng.choice([0, 15, 31, 32, 62, 63]))
    words[corners] = (words[corners] & ~bit) | (np.eye(2, dtype="u8") * bit)
    other = words.copy()
    other[corners] ^= bit
    return [words, other]


LOOKALIKES = [block_masks, permutation_matrices, negated, flipped_rectangle]
