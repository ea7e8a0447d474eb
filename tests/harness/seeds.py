"""The seed of the property tests and of the other randomized tests. ``TEST_SEED`` overrides it."""

from __future__ import annotations

import os


def _seed():
    text = os.environ.get("TEST_SEED") or "0"
    if not text.isdecimal():
        raise ValueError(f"TEST_SEED={text!r} is not a valid seed. Use a nonnegative integer.")
    return int(text)


SEED = _seed()


def seeds(count):
    """Return ``count`` seeds for a randomized test, which no other ``SEED`` gives."""
    return range(SEED * count, (SEED + 1) * count)
