"""Remembers a model's parameters, buffers and state dict for as long as its structure is unchanged."""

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
    """One structure of a model. Create another once ``is_current`` returns False.

    Attributes:
        parameters: by their saved names, including duplicates.
    """

    def __init__(self, model: nn.Module, saved_name: Callable[[str], str]) -> None:
        self._saved_name = saved_name
        named = list(model.named_modules(remove_duplicate=False))
        self._modules = [module for _, module in named]
        self._classes = list(map(type, self._modules))
        self._owners = [(path, module) for path, module in named if internals.buffers_of(module)]
        self.parameters: dict[str, torch.Tensor] = {
            saved_name(key): parameter for key, parameter in model.named_parameters(remove_duplicate=False)
        }
        self._registries = list(self._current_registries())
        self._contents: Contents | None = None
        self._template: dict[str, Any] | None = None
        """The state dict without the values of buffers, which a forward pass may replace."""
        self._buffer_names: list[str] = []
        has_stock_names = type(model).named_parameters is nn.Module.named_parameters
        if has_stock_names and all(isinstance(registry, (dict, set)) for registry in self._registries):
            buffers = {id(internals.buffers_of(owner)) for _, owner in self._owners}
            self._contents = Contents(
                [registry.keys() if id(registry) in buffers else registry for registry in self._registries]
            )

    def is_current(self) -> bool:
        """Always False for TorchScript, and for a model that overrides ``named_parameters``."""
        return (
            self._contents is not None
            and self._contents.are_unchanged()
            and list(map(type, self._modules)) == self._classes
            and are_same(self._current_registries(), self._registries)
        )

    def buffers(self) -> dict[str, torch.Tensor]:
        return {
            self._saved_name(f"{path}.{name}" if path else name): buffer
            for path, owner in self._owners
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
        if list(buffers := self.buffers()) != self._buffer_names:
            return None
        return self._template | {key: buffer for key, buffer in buffers.items() if key in self._template}

    def _current_registries(self) -> Iterator[Any]:
        return chain.from_iterable(map(internals.registries_of, self._modules))

    def _has_stock_methods(self) -> bool:
        classes = set(self._classes)
        attributes = list(map(vars, self._modules))
        return all(
            all(getattr(kind, name) is method for kind in classes)
            and not any(map(contains, attributes, repeat(name)))
            for name, method in _STOCK_METHODS.items()
        )
