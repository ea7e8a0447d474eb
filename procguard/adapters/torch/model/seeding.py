"""Derives reproducible seeds for batches and shards, and seeds the global random number generators."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch

SEED_MODULUS = 2**32
STRIDE = 0x9E3779B1
"""Multiplies the base seed, so that runs with adjacent base seeds do not reuse each other's batch seeds."""


def batch_seed(seed: int, number: int) -> int:
    return (seed * STRIDE + number) % SEED_MODULUS


def derived_seed(seed: int, *position: int) -> int:
    """Hash ``seed`` and indices such as ``(epoch, shard)`` into a new, statistically independent seed."""
    return int(np.random.SeedSequence([seed, len(position), *position]).generate_state(1)[0])


def seed_host(seed: int) -> None:
    random.seed(seed)
    np.random.seed(seed)
    torch.default_generator.manual_seed(seed)


def seed_all(seed: int) -> None:
    seed_host(seed)
    if torch.cuda.is_initialized():
        torch.cuda.manual_seed(seed)


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seed Python, NumPy and PyTorch's CPU generator on entry, and restore their previous states on exit."""
    python = random.getstate()
    numpy = np.random.get_state()
    cpu = torch.get_rng_state()
    seed_host(seed)
    try:
        yield
    finally:
        random.setstate(python)
        np.random.set_state(numpy)
        torch.set_rng_state(cpu)
