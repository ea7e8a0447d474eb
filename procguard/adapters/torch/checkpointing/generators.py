"""Saves and restores the global RNG states of Python, NumPy and PyTorch for checkpoints."""

from __future__ import annotations

import ctypes
import random
from typing import Any

import numpy as np
import torch

from procguard.adapters.torch.model.seeding import derived_seed, seed_all

MT19937_BYTES = 625 * 4
"""The size of NumPy's 624 words of state and its position in them."""


def generator_state() -> dict[str, Any]:
    state = _state_with(np.random.get_state(legacy=False))
    state["python"]["words"] = np.array(state["python"]["words"], dtype=np.int64)
    return state


def _state_with(numpy: Any) -> dict[str, Any]:
    version, words, gauss = random.getstate()
    state = {
        "python": {"version": version, "words": words, "gauss": gauss},
        "numpy": numpy,
        "torch": torch.get_rng_state(),
    }
    if torch.cuda.is_initialized():
        state["cuda"] = torch.cuda.get_rng_state()
    return state


class FrequentReader:
    """Reads the RNG states in every step. NumPy's is slow to copy, so it is reused until it changes."""

    def __init__(self) -> None:
        self._memory = b""
        self._numpy: Any = None

    def read(self) -> dict[str, Any]:
        bits = np.random.get_bit_generator() if hasattr(np.random, "get_bit_generator") else None
        memory = b""
        if type(bits) is np.random.MT19937:
            memory = ctypes.string_at(bits.ctypes.state_address, MT19937_BYTES)
        # Drawing a cached normal value does not advance the bit generator.
        if not memory or memory != self._memory or self._numpy["has_gauss"]:
            self._memory, self._numpy = memory, np.random.get_state(legacy=False)
        return _state_with(self._numpy)

    def restore(self, state: dict[str, Any]) -> None:
        self._memory = b""
        restore_generators(state, 0)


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
    random.setstate((python["version"], tuple(map(int, python["words"])), python["gauss"]))
    np.random.set_state(state["numpy"])
    torch.set_rng_state(state["torch"])
    if "cuda" in state and torch.cuda.is_initialized():
        torch.cuda.set_rng_state(state["cuda"])
