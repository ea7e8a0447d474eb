"""Gives all replicas the same evaluation results, on which callbacks and LR schedulers act."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch

from procguard.client.manager import Manager

EVALUATION_SEED = 0


@contextmanager
def evaluation(manager: Manager, device: torch.device) -> Iterator[None]:
    """Run an evaluation with a fixed seed and with ``progress_timeout`` paused. Restores the RNG state."""
    python, numpy = random.getstate(), np.random.get_state()
    with (
        manager.pause_progress("evaluation"),
        torch.random.fork_rng([device] if device.type == "cuda" else []),
    ):
        random.seed(EVALUATION_SEED)
        np.random.seed(EVALUATION_SEED)
        torch.manual_seed(EVALUATION_SEED)
        try:
            yield
        finally:
            random.setstate(python)
            np.random.set_state(numpy)
