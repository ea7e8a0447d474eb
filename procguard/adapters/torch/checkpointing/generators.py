"""Saves and restores the global RNG states of Python, NumPy and PyTorch for checkpoints."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import torch

from procguard.adapters.torch.model.seeding import derived_seed, seed_all


def generator_state() -> dict[str, Any]:
    version, words, gauss = random.getstate()
    state = {
        "python": {"version": version, "words": np.array(words, dtype=np.int64), "gauss": gauss},
        "numpy": np.random.get_state(legacy=False),
        "torch": torch.get_rng_state(),
    }
    return state | ({"cuda": torch.cuda.get_rng_state()} if torch.cuda.is_initialized() else {})


def restore_generators(state: dict[str, Any] | None, step: int) -> None:
    """Restore the RNG states that ``generator_state`` returned.

    ``state`` is None if the checkpoint has no RNG states for this rank. The generators are then reseeded from
    ``step``, so that this rank does not repeat the random numbers from the start of training. Borrowing
    another rank's states would give both ranks the same numbers.
    """
    if state is None:
        seed_all(derived_seed(int(torch.randint(2**31, (), device="cpu")), step))
        return
    python = state["python"]
    random.setstate((python["version"], tuple(python["words"].tolist()), python["gauss"]))
    np.random.set_state(state["numpy"])
    torch.set_rng_state(state["torch"])
    if "cuda" in state and torch.cuda.is_initialized():
        torch.cuda.set_rng_state(state["cuda"])
