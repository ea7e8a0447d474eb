"""Records which parameters receive gradients, and calls Python only for those that need a decision.

A Python hook on every parameter would slow down the backward pass, but the DDP wrapper must act on only a few
gradients, such as the last one of a bucket. It *mutes* the others, and collects them later with ``take``.

A *key* is ``id(parameter)``. For a bucket whose gradients arrive in the order c, b, a::

    c   calls the listener, which calls select({a, b, c}, excepted=[a]), and then mute
    b   is muted, and only logged
    a   calls the listener, whose take returns [b] and ends the muting, until it calls mute again

Each parameter gets two hooks that run no Python code. The first appends it to a log. The second looks up its
``id`` in a dict of the muted parameters. Only a miss enters Python, through ``__missing__``, which takes the
parameter off the log and calls the listener. That second hook is ``next`` on a chain of built-in iterators. A
hook must accept the parameter, which ``next`` takes as its unused default.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Iterable, Iterator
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

    def __init__(self, listener: weakref.WeakMethod[Any], log: list[torch.Tensor]) -> None:
        self._listener = listener
        self._log = log

    def __missing__(self, key: int) -> None:
        self.notify(self._log.pop())

    def notify(self, parameter: torch.Tensor) -> None:
        if (listener := self._listener()) is not None:
            listener(id(parameter))


class Arrivals:
    """Calls ``listener`` for each gradient, except for the muted ones, which ``take`` returns later.

    Muting applies to one backward pass on one stream. The listener is therefore always called for the first
    gradient of a pass, including a nested one, and when the stream changes. The hooks do not keep it alive.
    """

    def __init__(self, listener: Callable[[int], None]) -> None:
        self._log: list[torch.Tensor] = []
        self._to_mute = _Muted(weakref.WeakMethod(listener), self._log)
        """The selected keys, less the exceptions. They are muted only between ``mute`` and ``take``."""
        self._none_muted = _Muted(weakref.WeakMethod(listener), self._log)
        """Stays empty, so that every lookup calls the listener."""
        self._muted_by_context: dict[Context, _Muted] = {}
        """During the muting, maps its backward pass and stream to ``_to_mute``. Otherwise empty."""
        self._selected: set[int] = set()
        self._excepted: list[int] = []
        """The keys of ``_selected`` that are not in ``_to_mute``."""
        self._hooked: dict[int, torch.device] = {}
        self._contexts: dict[torch.device, Iterator[Context]] = {}
        weakref.finalize(self, self._log.clear).atexit = False  # the hooks outlive this object

    def hook(self, parameters: Collection[torch.Tensor]) -> None:
        devices = {parameter.device for parameter in parameters}
        # Autograd has one thread per device, and they cannot share the log. So with several devices, nothing
        # is ever muted.
        hooks = self._new_hooks(*devices) if len(devices) == 1 else [self._none_muted.notify]
        for parameter in parameters:
            may_be_trained = parameter.is_floating_point() or parameter.is_complex()  # skip quantized weights
            if id(parameter) in self._hooked or parameter.is_inference() or not may_be_trained:
                continue
            self._hooked[id(parameter)] = parameter.device
            # A frozen parameter may be unfrozen later. PyTorch rejects a hook on it, so unfreeze it briefly.
            is_trained = parameter.requires_grad
            for hook in hooks:
                parameter.requires_grad_().register_post_accumulate_grad_hook(hook)
            parameter.requires_grad_(is_trained)

    def _new_hooks(self, device: torch.device) -> list[Callable[[torch.Tensor], object]]:
        """Return the two hooks for the parameters on a device.

        The second evaluates ``self._muted_by_context.get(context, self._none_muted)[id(self._log[-1])]``.
        """
        contexts = zip(iter(internals.current_backward, None), internals.stream_ids(device), strict=False)
        self._contexts[device] = contexts
        muted = map(self._muted_by_context.get, contexts, repeat(self._none_muted))
        keys = map(id, map(self._log.__getitem__, repeat(-1)))
        return [self._log.append, partial(next, map(getitem, muted, keys))]

    def select(self, keys: set[int], excepted: Iterable[int]) -> None:
        """Choose the parameters to which ``mute`` applies. ``keys`` must not be modified later."""
        # The wrapper passes the same set until the trained parameters change. Only the previous exceptions
        # then have to be muted again.
        if keys is not self._selected:
            self._to_mute.clear()
            self._selected = keys
            self._to_mute.update(dict.fromkeys(keys))
        else:
            self._to_mute.update(dict.fromkeys(self._excepted))
        self._excepted = []
        self.deselect(excepted)

    def deselect(self, keys: Iterable[int]) -> None:
        """Have these parameters call the listener, until the next ``select``."""
        for key in keys:
            if key in self._to_mute:
                del self._to_mute[key]
                self._excepted.append(key)

    def mute(self, arrived: torch.Tensor) -> None:
        """From the listener, mute the selected parameters until the next ``take``."""
        device = self._hooked[id(arrived)]
        # If the model has moved, the hooks see the stream of the wrong device.
        if arrived.device == device and device in self._contexts:
            self._muted_by_context[next(self._contexts[device])] = self._to_mute

    def take(self) -> list[int]:
        """End the muting, and return the parameters that have arrived during it, in order."""
        self._muted_by_context.clear()
        keys = list(map(id, self._log))
        del self._log[: len(keys)]
        return keys
