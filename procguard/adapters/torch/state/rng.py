"""The global RNG state of Python, NumPy and PyTorch, and that of the generators which a script creates."""

from __future__ import annotations

import random
import struct
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any, TypedDict

import numpy as np
import torch

from procguard.adapters.torch import internals
from procguard.adapters.torch.internals import cudnn
from procguard.adapters.torch.model import rnn_dropout
from procguard.adapters.torch.model.seeding import derived_seed, seed_all

DEVICE_KEYS = ("cuda", "devices")
"""The entries for the current CUDA device, and for all devices of the accelerator by their index."""
RNN_DROPOUT_KEY = "rnn_dropout"
GENERATORS = (torch.Generator, random.Random, np.random.RandomState, np.random.Generator)


def generator_state(rnns: Sequence[torch.nn.Module] = ()) -> dict[str, Any]:
    """Return the global RNG state of Python, NumPy, PyTorch, the initialized devices and ``rnns``."""
    state = compact(_state_with(np.random.get_state(legacy=False)))
    if rnns and (dropout := rnn_dropout.save(rnns)):
        state[RNN_DROPOUT_KEY] = dropout
    return state


def compact(state: dict[str, Any]) -> dict[str, Any]:
    """Convert Python's part of ``state`` to an array, in place, and return ``state``.

    A snapshot copies one array much faster than the 625 numbers of Python's generator.
    """
    state["python"]["words"] = np.asarray(state["python"]["words"], dtype=np.int64)
    return state


def _state_with(numpy: Any) -> dict[str, Any]:
    version, words, gauss = random.getstate()
    state = {
        "python": {"version": version, "words": words, "gauss": gauss},
        "numpy": numpy,
        "torch": torch.get_rng_state(),
    }
    for module in _device_modules():
        if not module.is_initialized():
            continue
        if module is torch.cuda:
            state["cuda"] = module.get_rng_state()
        # A model can span several devices. Reading a device's RNG state does not create a context on it.
        if module is not torch.cuda or module.device_count() > 1:
            state["devices"] = [module.get_rng_state(index) for index in range(module.device_count())]
    return state


def numpy_words(state: Any) -> bytes:
    """Return the words and the position in a state of NumPy's default generator, or nothing for another."""
    if state["bit_generator"] != "MT19937":
        return b""
    return bytes(state["state"]["key"].tobytes() + struct.pack("i", state["state"]["pos"]))


def numpy_memory() -> bytes:
    """Return ``numpy_words`` of NumPy's global generator. Only programs for earlier releases call this."""
    return numpy_words(np.random.get_state(legacy=False))


class FrequentReader:
    """Reads the RNG states in every step. Its results share NumPy's state while that is unchanged."""

    def __init__(self) -> None:
        self._words = b""
        self._numpy: Any = None

    def read(self) -> dict[str, Any]:
        numpy = np.random.get_state(legacy=False)
        words = numpy_words(numpy)
        # Drawing a cached normal value does not advance the bit generator.
        if not words or words != self._words or self._numpy["has_gauss"] or numpy["has_gauss"]:
            self._words = words
            self._numpy = numpy
        return _state_with(self._numpy)

    def restore(self, state: dict[str, Any]) -> None:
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
    rnn_dropout.load(state.get(RNN_DROPOUT_KEY, ()))
    for module in (module for module in _device_modules() if module.is_initialized()):
        set_state = cudnn.set_rng_state_only if module is torch.cuda else module.set_rng_state
        for index, device_state in enumerate(state.get("devices", ())[: module.device_count()]):
            set_state(device_state, index)
    # The rank may now use a device with another index.
    if "cuda" in state and torch.cuda.is_initialized():
        cudnn.set_rng_state_only(state["cuda"], torch.cuda.current_device())


class Sources(TypedDict):
    """The global RNG state, and that of some generators of the script."""

    shared: dict[str, Any]
    own: list[dict[str, Any]]


def read_sources(generators: Sequence[Any]) -> Sources:
    return Sources(shared=generator_state(), own=[state_of(generator) for generator in generators])


def restore_sources(saved: Sources, generators: Sequence[Any]) -> None:
    restore_generators(saved["shared"], 0)
    for state, live in zip(saved["own"], generators, strict=False):
        restored(state, live)


@contextmanager
def preserved(generators: Sequence[Any] = ()) -> Iterator[None]:
    """Undo whatever the block draws, for calls of the script's code that a plain run would not make."""
    state = read_sources(generators)
    try:
        yield
    finally:
        restore_sources(state, generators)


@cache
def _device_modules() -> list[Any]:
    """Return the modules, such as ``torch.cuda``, of the device types that this PyTorch may have."""
    names = [
        "cuda",
        *(["xpu"] if getattr(torch.version, "xpu", None) else []),
        internals.custom_device_type(),
    ]
    modules = [getattr(torch, name, None) for name in names]
    return [
        module for module in modules if hasattr(module, "is_initialized") and hasattr(module, "get_rng_state")
    ]


# --- generators that the script has created ---------------------------------------------------------


def is_generator(value: Any) -> bool:
    try:
        return isinstance(value, GENERATORS) and not isinstance(value, random.SystemRandom)
    except ReferenceError:  # a proxy whose object is gone
        return False


def state_of(generator: Any) -> dict[str, Any]:
    if isinstance(generator, torch.Generator):
        return {"kind": f"torch {generator.device.type}", "state": generator.get_state()}
    if isinstance(generator, random.Random):
        version, words, gauss = generator.getstate()
        return {"kind": "python", "state": [version, np.array(words, dtype=np.int64), gauss]}
    if isinstance(generator, np.random.RandomState):
        return {"kind": "numpy legacy", "state": generator.get_state(legacy=False)}
    return {"kind": "numpy", "state": generator.bit_generator.state}


def restored(saved: dict[str, Any], live: Any) -> Any:
    """Return a generator with the result of ``state_of``. That is ``live``, if it has the right kind."""
    kind = saved["kind"]
    state = saved["state"]
    if kind.startswith("torch"):
        live = live if isinstance(live, torch.Generator) else torch.Generator(kind.split()[1])
        live.set_state(state.cpu())
    elif kind == "python":
        live = live if isinstance(live, random.Random) else random.Random()
        live.setstate((state[0], tuple(state[1].tolist()), state[2]))
    elif kind == "numpy legacy":
        live = live if isinstance(live, np.random.RandomState) else np.random.RandomState()
        live.set_state(state)
    else:
        classes = {subclass.__name__: subclass for subclass in np.random.BitGenerator.__subclasses__()}
        bits = classes[state["bit_generator"]]
        fits = isinstance(live, np.random.Generator) and type(live.bit_generator) is bits
        live = live if fits else np.random.Generator(bits())
        live.bit_generator.state = state
    return live
