"""The global random number generators of Python, NumPy and PyTorch, as part of a checkpoint."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import torch

from procguard.adapters.torch.seeding import derived_seed, seed_all


def generator_state() -> dict[str, Any]:
    """Return copies of the states."""
    version, words, gauss = random.getstate()
    state = {
        "python": {"version": version, "words": np.array(words, dtype=np.int64), "gauss": gauss},
        "numpy": np.random.get_state(legacy=False),
        "torch": torch.get_rng_state(),
    }
    return state | ({"cuda": torch.cuda.get_rng_state()} if torch.cuda.is_initialized() else {})


def restore_generators(state: dict[str, Any] | None, step: int) -> None:
    """Continue the saved sequences.

    Args:
        state: the saved generator states, or None if the checkpoint has none for this rank. With None, the
            generators are reseeded from ``step``. Loading another rank's states would correlate the two
            ranks, and doing nothing would repeat the random numbers of the job's first steps.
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
