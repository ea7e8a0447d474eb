"""Tracks which parameters of a model one DDP wrapper averages, as layers are frozen and unfrozen."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from operator import is_
from typing import Any

import torch
from torch import nn
from torch.utils.weak import WeakTensorKeyDictionary

from procguard.adapters.torch import internals
from procguard.errors import UsageError

_owners: Any = WeakTensorKeyDictionary()
"""Maps each parameter to its wrapper. Not a parameter attribute, which would get pickled with it."""


class AveragedParameters:
    """The parameters that were trainable at construction, or are now.

    All replicas must average the same set. It thus omits a layer that was unfrozen and frozen again, which a
    restarted replica cannot know of. The wrapper in ``ddp`` calls ``update`` before it reduces gradients.

    The references to the other parameters are weak, so that one is freed if the model drops it.

    Attributes:
        tensors: in the model's order, because gradients arrive in the reverse of it.
    """

    def __init__(self, wrapper: nn.Module, module: nn.Module) -> None:
        parameters = list(module.parameters())
        self._wrapper = weakref.ref(wrapper)
        self._all = {id(parameter): weakref.ref(parameter) for parameter in parameters}
        self._initially_frozen = [
            weakref.ref(parameter) for parameter in parameters if not parameter.requires_grad
        ]
        self.tensors = [parameter for parameter in parameters if parameter.requires_grad]
        self.ids = set(map(id, self.tensors))
        if not self.tensors:
            raise UsageError(f"{type(module).__name__} has no parameter that requires a gradient")
        if any(wrapper_of(tensor) is not None for tensor in self.tensors):
            raise UsageError(
                f"a parameter of this {type(module).__name__} is in another "
                "DistributedDataParallel, and would be averaged twice; wrap one module that contains "
                "both, or delete the other wrapper first"
            )
        for parameter in self.tensors:
            _owners[parameter] = self._wrapper

    def find(self, key: int) -> torch.Tensor | None:
        """Return the parameter with this ``id``, unless another wrapper averages it."""
        parameter = self._all[key]()
        if parameter is None or key in self.ids or wrapper_of(parameter) in (None, self._wrapper()):
            return parameter
        return None

    def including_frozen(self) -> list[torch.Tensor]:
        parameters = [reference() for reference in self._all.values()]
        return [parameter for parameter in parameters if parameter is not None]

    def others(self, parameters: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Return those of ``parameters`` that this wrapper does not average."""
        # A fast path for the usual optimizer, which lists the model's parameters in order.
        if len(parameters) <= len(self.tensors) and all(map(is_, parameters, self.tensors)):
            return []
        return [parameter for parameter in parameters if id(parameter) not in self.ids]

    def flags(self) -> bytes:
        """Return each parameter's ``requires_grad`` as a byte, for a replica that heals."""
        known = [reference() for reference in self._all.values()]
        return bytes([parameter is not None and parameter.requires_grad for parameter in known])

    def set_flags(self, trained: bytes) -> None:
        for reference, is_trained in zip(self._all.values(), trained, strict=True):
            if (parameter := reference()) is not None:
                parameter.requires_grad_(bool(is_trained))
                if not is_trained:
                    parameter.grad = None

    def update(self, manager: Any) -> bool:
        """Follow the layers that were initially frozen. Return whether ``tensors`` has changed."""
        if not self._initially_frozen:
            return False
        frozen = [parameter for reference in self._initially_frozen if (parameter := reference()) is not None]
        changed = [
            parameter for parameter in frozen if parameter.requires_grad is not (id(parameter) in self.ids)
        ]
        changed = [parameter for parameter in changed if self.find(id(parameter)) is not None]
        if not changed:
            return False
        if manager.use_async_quorum:
            raise UsageError(
                "a layer that was frozen when the model was wrapped now requires gradients, which a "
                "healing replica must know before its backward pass; create the Manager with "
                "use_async_quorum=False"
            )
        for parameter in changed:
            if parameter.requires_grad:
                _owners[parameter] = self._wrapper
            else:
                del _owners[parameter]
        self.tensors = [
            parameter for parameter in self.including_frozen() if wrapper_of(parameter) is self._wrapper()
        ]
        self.ids = set(map(id, self.tensors))
        return True

    def check_not_replaced(self, module: nn.Module) -> None:
        """Raise if a parameter was replaced after wrapping, because its gradient would not be averaged."""
        # The first test is a faster form of the second.
        if self.ids <= internals.parameter_ids(module) or self.ids <= set(map(id, module.parameters())):
            return
        for name, parameter in module.named_parameters():
            if parameter.grad is not None and wrapper_of(parameter) is None:
                raise UsageError(
                    f"parameter {name!r} was replaced after the model was wrapped, so its gradient is not "
                    "averaged; apply fully_shard and similar changes first, then call "
                    "procguard.adapters.torch.prepare()"
                )


def wrapper_of(parameter: torch.Tensor) -> Any:
    """Return the ``DistributedDataParallel`` that averages a parameter, or None."""
    found = _owners.get(parameter)
    wrapper = found and found()
    # A wrapper is retired once its Manager has shut down, after which the model may be wrapped again.
    return None if wrapper is None or wrapper._is_retired else wrapper
