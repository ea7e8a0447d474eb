"""Describes the script's variables as short texts, which are equal in two runs with equal state.

``tracer`` records them at each update of a rehearsal. If a resume differs, ``rehearsal.suspects`` uses them
to name the variables that were not restored. Large values are only sampled or counted, to keep that cheap.
"""

from __future__ import annotations

import itertools
import random
import zlib
from collections import deque
from contextlib import suppress
from typing import Any

import numpy as np
import torch

from procguard.adapters.torch.state import rng
from procguard.adapters.torch.state.script.walk import script_variables
from procguard.rehearsal.probe.checksums import SAMPLE_ELEMENTS, sampled_checksum
from procguard.rehearsal.records import CHECKSUM

DEPTH_MAX = 4
VARIABLES_MAX = 3000
CHECKSUMS_MAX = 64
TENSORS_MAX = 4
_HOLDS_TENSORS = (torch.Tensor, torch.nn.Module, torch.optim.Optimizer)


def describe_variables() -> dict[str, str]:
    described = {}
    checksums = 0
    for variable in script_variables(DEPTH_MAX, VARIABLES_MAX):
        if issubclass(type(variable.value), _HOLDS_TENSORS):
            checksums += 1
            # The limit applies to tensors inside other objects, and not to the script's own variables.
            if variable.depth and checksums > CHECKSUMS_MAX:
                continue
        with suppress(Exception):  # an unusual object only stays unnamed
            if text := _describe(variable.value):
                described[variable.label.encode(errors="replace").decode()] = text
    states = {
        "PyTorch": torch.get_rng_state(),
        "NumPy": np.random.get_state(),  # the script's global generator
        "Python": hash(random.getstate()[1]),
    }
    if torch.cuda.is_initialized():
        states["CUDA"] = torch.cuda.get_rng_state()
    for name, state in states.items():
        described[f"{name}'s RNG state"] = _checksum(state)
    return described


def _describe(value: Any) -> str:
    kind = type(value)
    if value is None or kind in (bool, int, float, itertools.count) or issubclass(kind, np.number):
        return str(value)
    if kind is str:  # it may be a secret
        return _checksum(value)
    if issubclass(kind, (list, dict, set, deque)):
        return f"length {len(value)}"
    if kind is torch.Tensor and value.numel() == 1:
        return str(value.item())
    if issubclass(kind, _HOLDS_TENSORS):
        tensors = _tensors_of(value)
        return f"{CHECKSUM}{sampled_checksum(tensors[:: len(tensors) // TENSORS_MAX + 1] + tensors[-1:])}"
    if kind is np.ndarray and value.dtype.kind in "biuf":
        return _checksum(value.flat[:: value.size // SAMPLE_ELEMENTS | 1])
    return _checksum(rng.state_of(value)) if issubclass(kind, rng.GENERATORS) else ""


def _tensors_of(value: Any) -> list[Any]:
    if isinstance(value, torch.nn.Module):
        return [*value.parameters(), *value.buffers()]
    if isinstance(value, torch.optim.Optimizer):
        state = value.state.get(value.param_groups[0]["params"][0], {})
        return [state[key] for key in sorted(state)]
    return [value]


def _checksum(value: Any) -> str:
    return f"{CHECKSUM}{zlib.crc32(_content(value))}"


def _content(value: Any) -> bytes:
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, (list, tuple)):
        return b"".join(map(_content, value))
    if isinstance(value, torch.Tensor):
        value = value.numpy()
    return value.tobytes() if isinstance(value, np.ndarray) else ascii(value).encode()
