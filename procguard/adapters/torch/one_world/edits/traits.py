"""Describes what tells the trials and folds of one script apart, besides the arguments of their trainers.

A search or a cross-validation trains several times. These *traits* become part of each training's identity,
by which a restarted script finds the right checkpoints. They must therefore be equal after a restart, which
rules out addresses and times. ``settings`` collects them.
"""

from __future__ import annotations

import re
import time
import zlib
from collections.abc import Iterator
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.parameter import is_lazy
from torch.utils.data import IterableDataset

from procguard.adapters.torch.one_world.edits.fingerprints import is_arrow_dataset, spread
from procguard.adapters.torch.state.data.tracker import sample_checksum
from procguard.adapters.torch.state.objects import library_of

STRUCTURE = "the model's structure"
NUMBERS_MAX = 500
INDICES_MAX = 256
CLOCK_AGE_S = 3600.0
_ADDRESS = re.compile(r"0x[0-9a-f]+")


def model_traits(model: nn.Module) -> dict[str, str]:
    """Return a checksum of the layers and their arguments, and the numbers that the script's modules hold."""
    layers = [
        (name, type(module).__name__, module.extra_repr() if library_of(type(module)) == "torch" else "")
        for name, module in model.named_modules()
    ]
    shapes = [tuple(parameter.shape) for parameter in model.parameters() if not is_lazy(parameter)]
    structure = _checksum(_ADDRESS.sub("", repr((layers, shapes))))
    return {STRUCTURE: structure} | dict(islice(_numbers_in(model), NUMBERS_MAX))


def _numbers_in(model: nn.Module) -> Iterator[tuple[str, str]]:
    for path, module in model.named_modules(prefix="model"):
        if library_of(type(module)) is not None:
            continue
        for key, value in vars(module).items():
            is_number = isinstance(value, (int, float)) and key != "training"
            if is_number and not key.startswith("_") and not _may_be_a_time(value):
                yield f"{path}.{key}", str(value)


def _may_be_a_time(value: float) -> bool:
    """Return whether ``value`` may be a recent reading of a clock, which differs in each process."""
    clocks = time.time(), time.monotonic()
    return isinstance(value, float) and any(max(now / 2, now - CLOCK_AGE_S) < value <= now for now in clocks)


def selection_of(source: Any) -> str:
    """Return a checksum of the indices and arrays in a dataset or sampler, in which folds differ."""
    if is_arrow_dataset(source):
        indices = [] if source._indices is None else source._indices.column(0)
        return _checksum(repr([index.as_py() for index in spread(indices, INDICES_MAX)]))
    members = {} if isinstance(source, IterableDataset) else getattr(source, "__dict__", {})
    samples: list[Any] = []
    for name, value in members.items():
        if name.startswith("_"):
            continue
        if isinstance(value, torch.Tensor):
            samples.append(sample_checksum([value]))
        elif type(value) is np.ndarray and value.dtype.kind in "iuf":
            samples.append([value.item(index) for index in spread(range(value.size), INDICES_MAX)])
        elif isinstance(value, (list, range)):
            items = spread(value, INDICES_MAX)
            samples += [int(item) for item in items if isinstance(item, (int, np.integer))]
    return _checksum(repr(samples))


def _checksum(text: str) -> str:
    return f"{zlib.crc32(text.encode(errors='replace')):08x}"
