"""Remembers a model's parameters, buffers and state dict for as long as its structure is unchanged.

``state_dict()`` makes several Python calls per module, which is slow for thousands of modules. But it returns
the same parameters as long as no *registry* changes: the containers in which each module keeps its children,
parameters, buffers and state dict hooks. Comparing those by identity is much faster.

``ModelState`` tries ``known_state_dict`` first. If that returns None, it builds the state dict itself, and
passes it to ``remember``. Buffers are always looked up again, because a forward pass may replace them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain, repeat
from operator import contains
from typing import Any

import torch
from torch import nn

from procguard.adapters.torch import internals
from procguard.adapters.torch.state.shortcuts.contents import Contents, are_same

_STOCK_METHODS = {name: getattr(nn.Module, name) for name in internals.STATE_DICT_METHODS}


class ModuleTree:
    """A cache for one structure of a model. Create another once ``is_current`` returns False.

    Args:
        saved_name: converts a tensor's name in the live model to its name in a checkpoint.

    Attributes:
        parameters: the model's parameters by their saved names. A tied one appears under each name.
    """

    def __init__(self, model: nn.Module, saved_name: Callable[[str], str]) -> None:
        self._saved_name = saved_name
        named = list(model.named_modules(remove_duplicate=False))
        self._modules = [module for _, module in named]
        self._classes = list(map(type, self._modules))
        self._buffer_owners = [(path, module) for path, module in named if internals.buffers_of(module)]
        self.parameters: dict[str, torch.Tensor] = {
            saved_name(key): parameter for key, parameter in model.named_parameters(remove_duplicate=False)
        }
        self._registries = list(self._current_registries())
        self._registry_contents: Contents | None = None
        """What the registries held at first, or None if they cannot show every change."""
        self._template: dict[str, Any] | None = None
        """The state dict without the values of buffers, which a forward pass may replace."""
        self._buffer_names: list[str] = []
        has_stock_names = type(model).named_parameters is nn.Module.named_parameters
        if has_stock_names and all(isinstance(registry, (dict, set)) for registry in self._registries):
            self._registry_contents = self._record_registries()

    def _record_registries(self) -> Contents:
        """Record the registries' items. Of buffers, only the names belong to the structure."""
        buffer_registries = {id(internals.buffers_of(owner)) for _, owner in self._buffer_owners}
        return Contents(
            [
                registry.keys() if id(registry) in buffer_registries else registry
                for registry in self._registries
            ]
        )

    def is_current(self) -> bool:
        """Return whether the model still has the recorded structure.

        Always False for TorchScript, and for a model that overrides ``named_parameters``.
        """
        return (
            self._registry_contents is not None
            and self._registry_contents.are_unchanged()
            and list(map(type, self._modules)) == self._classes
            and are_same(self._current_registries(), self._registries)
        )

    def buffers(self) -> dict[str, torch.Tensor]:
        """Return the current buffers by their saved names."""
        return {
            self._saved_name(f"{path}.{name}" if path else name): buffer
            for path, owner in self._buffer_owners
            for name, buffer in internals.buffers_of(owner).items()
            if buffer is not None
        }

    def remember(self, state_dict: dict[str, Any]) -> None:
        """Keep the current state dict, unless hooks or overrides have a part in it. Those must always run."""
        if not any(map(internals.has_state_dict_hooks, self._modules)) and self._has_stock_methods():
            buffers = self.buffers()
            self._template = {key: None if key in buffers else value for key, value in state_dict.items()}
            self._buffer_names = list(buffers)

    def known_state_dict(self) -> dict[str, Any] | None:
        """Return the current state dict, if it follows from the remembered one."""
        if self._template is None or not (self.is_current() and self._has_stock_methods()):
            return None
        buffers = self.buffers()
        if list(buffers) != self._buffer_names:
            return None
        return self._template | {key: buffer for key, buffer in buffers.items() if key in self._template}

    def _current_registries(self) -> Iterator[Any]:
        return chain.from_iterable(map(internals.registries_of, self._modules))

    def _has_stock_methods(self) -> bool:
        """Return whether no class and no instance overrides a method that builds the state dict."""
        classes = set(self._classes)
        attributes = list(map(vars, self._modules))
        for name, method in _STOCK_METHODS.items():
            if any(getattr(kind, name) is not method for kind in classes):
                return False
            if any(map(contains, attributes, repeat(name))):  # avoids a Python call per module
                return False
        return True
