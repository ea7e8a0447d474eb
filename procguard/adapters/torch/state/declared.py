"""State that the script hands to ProcGuard by name, in ``Checkpointer(state=...)`` or by registering it.

``Registered`` and ``UnusedEntries`` are parts of a ``JobState``, so their ``load`` returns the names of what
could not be restored.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, TypedDict

import torch

from procguard.adapters.torch.model import held_tensors
from procguard.adapters.torch.model.optimizer_state import load_optimizer_state
from procguard.adapters.torch.state import optimizers
from procguard.adapters.torch.state.engines import engine_state
from procguard.adapters.torch.state.objects import Declaration
from procguard.adapters.torch.state.values import from_plain, to_plain
from procguard.adapters.torch.state.weight_loading import loadable_int8_layers
from procguard.errors import UsageError
from procguard.snapshots.format import KeyPath


def encoded(save: Callable[[], Any], load: Callable[[Any], object]) -> Declaration:
    """Return functions that exchange the state in the form that a snapshot holds."""
    return Declaration(lambda: to_plain(save()), lambda state: load(from_plain(state, save)))


def declared_by(value: Any) -> Declaration:
    """Return the functions that save and load an object with ``state_dict`` and ``load_state_dict``."""
    # A DeepSpeed engine or an FSDP1 model is saved through an adapter that needs no collectives.
    value = engine_state(value, []) or value
    if optimizers.is_sharded(value):
        optimizers.watch(value)
        return Declaration(partial(optimizers.record_of, value), partial(optimizers.load_record, value))
    if isinstance(value, torch.nn.Module):
        return encoded(value.state_dict, partial(_load_module, value))
    held_tensors.watch(value)
    save = partial(held_tensors.state_of, value)
    if isinstance(value, torch.optim.Optimizer):
        return Declaration(save, partial(load_optimizer_state, value))
    return encoded(save, partial(held_tensors.load_state, value))


def overwritable_entries(objects: Mapping[str, Any]) -> set[KeyPath]:
    """Return the entries of declared objects whose live tensors a load would overwrite or drop anyway.

    A resume reads straight into those tensors, so that it needs no memory for a second copy.
    """
    entries: set[KeyPath] = set()
    for name, value in objects.items():
        if isinstance(value, torch.nn.Module):
            entries.add(("state", name))
        elif isinstance(value, torch.optim.Optimizer):
            inner = optimizers.PARAMETER_STATE if optimizers.is_sharded(value) else ("state",)
            entries.add(("state", name, *inner))
    return entries


def _load_module(module: torch.nn.Module, state: Any) -> None:
    with loadable_int8_layers(module):
        module.load_state_dict(state)


class RegisteredRecord(TypedDict):
    by_key: dict[str, Any]


class Registered:
    """State that the script may register at any time, also after the resume."""

    record_type = RegisteredRecord

    def __init__(self) -> None:
        self._declarations: dict[str, Declaration] = {}
        self._unclaimed: dict[str, Any] = {}
        """Saved states whose keys the restarted script has not registered yet."""

    def add(self, key: str, load: Callable[[Any], None], save: Callable[[], Any]) -> None:
        for what, function in (("load_state_dict", load), ("state_dict", save)):
            if not callable(function):
                raise UsageError(f"{what} of {key!r} is {function!r}; use a function")
        load, save = held_tensors.functions_for(load, save)
        self._declarations[key] = encoded(save, load)
        if key in self._unclaimed:
            self._declarations[key].load(self._unclaimed.pop(key))

    def save(self) -> RegisteredRecord:
        own = {key: declaration.save() for key, declaration in self._declarations.items()}
        return RegisteredRecord(by_key=self._unclaimed | own)

    def load(self, record: RegisteredRecord) -> list[str]:
        self._unclaimed = dict(record["by_key"])
        for key in [key for key in self._declarations if key in self._unclaimed]:
            self._declarations[key].load(self._unclaimed.pop(key))
        return []


class UnusedRecord(TypedDict):
    assigned: list[str]


class UnusedEntries:
    """The entries of ``Checkpointer(state=...)`` that are None.

    They are not saved. If training has since given one a value, a resume names it as not restored.
    """

    record_type = UnusedRecord

    def __init__(self, state: Mapping[str, Any]) -> None:
        self._state = state
        self._names = [name for name, value in state.items() if value is None]

    def save(self) -> UnusedRecord:
        return UnusedRecord(assigned=[name for name in self._names if self._state.get(name) is not None])

    def load(self, record: UnusedRecord) -> list[str]:
        return [f"state[{name!r}]" for name in record["assigned"]]
