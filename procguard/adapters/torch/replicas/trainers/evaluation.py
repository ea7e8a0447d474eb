"""Gives all replicas the same evaluation results, on which callbacks and LR schedulers act."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from procguard.adapters.torch.model.seeding import seeded
from procguard.client.manager import Manager

EVALUATION_SEED = 0


@contextmanager
def evaluation(manager: Manager, device: torch.device) -> Iterator[None]:
    """Run an evaluation with a fixed seed and with ``progress_timeout`` paused. Restores the RNG state."""
    with (
        manager.pause_progress("evaluation"),
        torch.random.fork_rng([device] if device.type == "cuda" else []),
        seeded(EVALUATION_SEED),
    ):
        torch.manual_seed(EVALUATION_SEED)  # ``seeded`` leaves out the devices
        yield
