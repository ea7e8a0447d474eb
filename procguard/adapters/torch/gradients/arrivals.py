"""Records which parameters receive gradients, and calls Python only for those that need a decision.

The hooks are chains of built-in iterators, so they run no Python code. A hook must accept the parameter,
which ``next`` takes as its unused default. Parameters are identified by ``id``.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import repeat
from operator import getitem
from typing import Any

import torch

from procguard.adapters.torch import internals

Context = tuple[int, int]
"""The ID of a backward pass, and the CUDA stream on which a gradient arrives."""


class _Muted(dict[int, None]):
    """A set of parameters. Looking up any other parameter calls the listener."""

    def __init__(self, listener: weakref.WeakMethod[Any], log: list[int]) -> None:
        self._listener, self._log = listener, log

    def __missing__(self, key: int) -> None:
        self._log.pop()
        if (listener := self._listener()) is not None:
            listener(key)


class Arrivals:
    """Calls ``listener`` for each gradient, except for the muted ones, which ``take`` returns later.

    Muting applies to one backward pass on one stream. The listener is therefore always called for the first
    gradient of a pass, including a nested one, and when the stream changes. The hooks do not keep it alive.
    """

    def __init__(self, listener: Callable[[int], None]) -> None:
        self._log: list[int] = []
        self._muted, self._nothing = (_Muted(weakref.WeakMethod(listener), self._log) for _ in range(2))
        self._muted_in: dict[Context, _Muted] = {}
        self._hooked: dict[int, tuple[torch.device, Iterator[Context]]] = {}

    def hook(self, parameters: Iterable[torch.Tensor]) -> None:
        for parameter in parameters:
            key, device = id(parameter), parameter.device
            may_be_trained = parameter.is_floating_point() or parameter.is_complex()  # skip quantized weights
            if key in self._hooked or parameter.is_inference() or not may_be_trained:
                continue
            contexts = zip(iter(internals.current_backward, None), internals.stream_ids(device), strict=False)
            self._hooked[key] = device, contexts
            muted = map(self._muted_in.get, contexts, repeat(self._nothing))
            # A frozen parameter may be unfrozen later. PyTorch rejects a hook on it, so unfreeze it briefly.
            is_trained = parameter.requires_grad
            for hook in (map(self._log.append, repeat(key)), map(getitem, muted, repeat(key))):
                parameter.requires_grad_().register_post_accumulate_grad_hook(partial(next, hook))
            parameter.requires_grad_(is_trained)

    def select(self, keys: set[int], excepted: Iterable[int]) -> None:
        """Choose the parameters to which ``mute`` applies."""
        self._muted.clear()
        self._muted.update(dict.fromkeys(self._hooked.keys() & keys))
        self.deselect(excepted)

    def deselect(self, keys: Iterable[int]) -> None:
        for key in keys:
            self._muted.pop(key, None)

    def mute(self, arrived: torch.Tensor) -> None:
        """From the listener, mute the selected parameters until the next ``take``."""
        device, contexts = self._hooked[id(arrived)]
        if arrived.device == device:  # otherwise the model has moved, and the hooks see the wrong stream
            self._muted_in[next(contexts)] = self._muted

    def take(self) -> list[int]:
        """End the muting, and return the parameters that have arrived during it, in order."""
        self._muted_in.clear()
        keys = self._log[:]
        del self._log[: len(keys)]
        return keys
