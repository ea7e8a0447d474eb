"""A replacement for Accelerate's ``set_seed`` whose device-specific seeds also differ between replicas.

Accelerate adds the rank to the seed, but each replica numbers its ranks from 0, so the replica's name is
mixed in too. ``accelerator`` calls ``reseed_rank``, and shuffles the training data with ``last_seed``.
"""

from __future__ import annotations

import os
import socket
import zlib
from dataclasses import dataclass

import accelerate.utils

from procguard.adapters.torch.model.seeding import derived_seed
from procguard.env import TrainerSettings


@dataclass
class Seed:
    """The arguments of the last ``set_seed`` call."""

    value: int = 0
    is_device_specific: bool = False


last_seed = Seed()


def set_seed(seed: int, device_specific: bool = False, deterministic: bool = False) -> None:
    """Seed Python, NumPy and PyTorch, and the shuffling of a training loader that is prepared afterward.

    Args:
        seed: must be the same on all replicas.
        device_specific: give each rank of each replica its own random numbers, for example for dropout.
        deterministic: use deterministic algorithms.
    """
    last_seed.value = seed
    last_seed.is_device_specific = device_specific
    accelerate.utils.set_seed(_rank_seed(0) if device_specific else seed, deterministic=deterministic)


def reseed_rank(step: int) -> None:
    """Reseed this rank if ``set_seed`` was called with ``device_specific=True``.

    Call this after loading a checkpoint, which leaves all replicas with the same RNG states.
    """
    if last_seed.is_device_specific:
        accelerate.utils.set_seed(_rank_seed(step))


def _rank_seed(step: int) -> int:
    found = TrainerSettings.read()
    replica = found.replica_id or found.replica_group_id
    name = f"{socket.gethostname()}-{os.getpid()}" if replica is None else str(replica)
    return derived_seed(last_seed.value, zlib.crc32(name.encode()), int(os.environ.get("RANK", "0")), step)
