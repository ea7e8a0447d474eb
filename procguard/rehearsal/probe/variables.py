"""Describes the script's variables as short texts, which are equal in two runs with equal state.

``tracer`` records them at each update of a rehearsal and in between, and ``rehearsal.suspects`` compares them
across each fault. Large values are only sampled or counted, to keep that cheap.
"""

from __future__ import annotations

import inspect
import itertools
import random
import zlib
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from types import GeneratorType
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
import torch

from procguard.adapters.torch.state import rng
from procguard.adapters.torch.state.script.walk import ITEMS_MAX, Variable, script_variables
from procguard.rehearsal.probe.checksums import SAMPLE_ELEMENTS, sampled_checksum
from procguard.rehearsal.records import CHECKSUM, Kind

DEPTH_MAX = 4
VARIABLES_MAX = 3000
CHECKSUMS_MAX = 64
_MODELS_AND_OPTIMIZERS = (torch.nn.Module, torch.optim.Optimizer)


class StateReader:
    """Describes the script's variables, the RNG state, and the models and optimizers that are in use."""

    def __init__(self) -> None:
        self._used = WeakValueDictionary[int, Any]()

    def include(self, used: Any) -> None:
        """Add a module or an optimizer, in case that only a library's variables hold it."""
        self._used[id(used)] = used

    def describe(self) -> dict[str, str]:
        return self.describe_only(self._variables())

    def models_and_optimizers(self) -> list[Variable]:
        return [found for found in self._variables() if issubclass(type(found.value), _MODELS_AND_OPTIMIZERS)]

    def describe_only(self, variables: Iterable[Variable]) -> dict[str, str]:
        """Describe these variables and the RNG state."""
        described = {}
        for variable in variables:
            with suppress(Exception):  # an unusual object only stays unnamed
                for suffix, text in _describe(variable.value):
                    label = variable._replace(path=variable.path + suffix).label
                    described[label.encode(errors="replace").decode()] = text
        return described | _describe_rng_state()

    def _variables(self) -> Iterator[Variable]:
        covered: set[int] = set()
        tensors = 0
        found = script_variables(DEPTH_MAX, VARIABLES_MAX, into_generators=True)
        for variable in itertools.chain(found, self._used_by_class()):
            value = variable.value
            if id(value) in covered:
                continue
            if issubclass(type(value), torch.nn.Module):
                with suppress(Exception):  # its constructor may still be running
                    covered.update(map(id, value.modules()))
            elif issubclass(type(value), torch.optim.Optimizer):
                covered.add(id(value))
            elif issubclass(type(value), torch.Tensor) and variable.depth:
                tensors += 1
                if tensors > CHECKSUMS_MAX:
                    continue
            yield variable

    def _used_by_class(self) -> list[Variable]:
        """Name the used objects by class and size. Two that agree in both cannot be told apart."""
        used = [
            Variable(type(value).__name__, f"{_count_parameters(value)} tensors, in a library", value)
            for value in self._used.values()
        ]
        counts = Counter(variable.label for variable in used)
        return [variable for variable in used if counts[variable.label] == 1]


def _count_parameters(used: Any) -> int:
    if isinstance(used, torch.nn.Module):
        return len(list(used.parameters()))
    return sum(len(group["params"]) for group in used.param_groups)


def _describe_rng_state() -> dict[str, str]:
    states = {
        "PyTorch": torch.get_rng_state(),
        "NumPy": np.random.get_state(),  # the script's global generator
        "Python": hash(random.getstate()[1]),
    }
    if torch.cuda.is_initialized():
        states["CUDA"] = torch.cuda.get_rng_state()
    return {f"{name}'s RNG state": _checksum(Kind.GLOBAL_RNG, state) for name, state in states.items()}


def _describe(value: Any) -> Iterator[tuple[str, str]]:
    """Yield the texts for a value, each after the suffix that its label adds to the variable's name."""
    kind = type(value)
    if value is None or kind in (bool, int, float, itertools.count) or issubclass(kind, np.number):
        yield "", str(value)
    elif kind is str:  # it may be a secret
        yield "", f"{CHECKSUM}{zlib.crc32(_content(value))}"
    elif issubclass(kind, (list, dict, set, deque)):
        yield "", f"length {len(value)}"
        # The search leaves out the items of a long list, which may be the weights of an averaged model.
        if kind is list and len(value) > ITEMS_MAX and issubclass(type(value[0]), torch.Tensor):
            yield "[:]", _checksum(Kind.TENSOR, sampled_checksum(value[:: len(value) // ITEMS_MAX]))
    elif kind is GeneratorType:  # a new one has no variables to compare
        yield "", "not started" if inspect.getgeneratorstate(value) == inspect.GEN_CREATED else "started"
    elif kind is torch.Tensor and value.numel() == 1:
        yield "", str(value.item())
    elif issubclass(kind, torch.Tensor):
        if value.is_leaf:  # an activation is computed again in each step
            yield "", _checksum(Kind.TENSOR, sampled_checksum([value]))
    elif issubclass(kind, torch.nn.Module):
        yield from _describe_module(value)
    elif issubclass(kind, torch.optim.Optimizer):
        yield "", _describe_optimizer(value)
    elif kind is np.ndarray and value.dtype.kind in "biuf":
        yield "", _checksum(Kind.TENSOR, value.flat[:: value.size // SAMPLE_ELEMENTS | 1])
    elif issubclass(kind, rng.GENERATORS):
        yield "", _checksum(Kind.GENERATOR, rng.state_of(value))


def _describe_module(module: torch.nn.Module) -> Iterator[tuple[str, str]]:
    if parameters := list(module.parameters()):
        yield "", _checksum(Kind.WEIGHTS, sampled_checksum(parameters))
        trained = sum(parameter.requires_grad for parameter in parameters)
        yield ".requires_grad", f"True for {trained} of {len(parameters)} tensors"
    # The buffers that a state dict omits are usually caches, which a restart may rebuild in another size.
    buffers = [
        buffer
        for layer in module.modules()
        for name, buffer in layer.named_buffers(recurse=False)
        if name not in layer._non_persistent_buffers_set
    ]
    if buffers:
        yield ".buffers()", _checksum(Kind.BUFFERS, sampled_checksum(buffers))


def _describe_optimizer(optimizer: torch.optim.Optimizer) -> str:
    values = []
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            state = optimizer.state.get(parameter, {})
            values += [state[key] for key in sorted(state)]
    numbers = [value for value in values if type(value) in (int, float)]
    return _checksum(Kind.OPTIMIZER, [sampled_checksum(values), numbers])


def _checksum(kind: Kind, value: Any) -> str:
    return f"{kind.value}{zlib.crc32(_content(value))}"


def _content(value: Any) -> bytes:
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, (list, tuple)):
        return b"".join(map(_content, value))
    if isinstance(value, torch.Tensor):
        value = value.numpy()
    return value.tobytes() if isinstance(value, np.ndarray) else ascii(value).encode()
