"""The parameters and buffers whose dtype training has changed, as with ``model.double()`` in some epoch.

Loading casts each saved tensor to the dtype of the live one, which is right after an edit of the script. So a
snapshot names the tensors that training has converted, and a resume first converts them again.

A conversion after the last step, such as ``model.half()`` for an export, is not part of training. A relaunch
with more steps must not inherit it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from operator import attrgetter
from typing import Any

import torch
from torch import nn

from procguard.adapters.torch import internals
from procguard.snapshots.format import TensorNode

CONVERTED_KEY = "converted_tensors"
"""The checkpoint entry with their names."""
_PLAIN_TYPES = (torch.Tensor, nn.Parameter)
"""A subclass, such as a quantized weight, manages its own dtype."""
_dtype_of = attrgetter("dtype")


class DtypeChanges:
    """Compares a model's tensors, given by their saved names, with those at the start of training.

    Attributes:
        names: the converted tensors, as of the latest ``update`` or ``repeat``.
        is_in_step: whether another step has begun since ``step_ended``.
    """

    def __init__(self, tensors: Mapping[str, torch.Tensor]) -> None:
        self._initial = {_unpruned(name): tensor.dtype for name, tensor in tensors.items()}
        self._after_step: list[torch.dtype] | None = None
        self.is_in_step = False
        self.names: list[str] = []

    def step_ended(self, parameters: Iterable[torch.Tensor]) -> None:
        self.is_in_step = False
        self._after_step = list(map(_dtype_of, parameters))

    def are_from_training(self, parameters: Iterable[torch.Tensor]) -> bool:
        """Return False if the script has converted the parameters after what may be its last step."""
        return self.is_in_step or self._after_step == list(map(_dtype_of, parameters))

    def update(self, tensors: Mapping[str, Any]) -> None:
        self.names = self.converted_in(tensors)

    def converted_in(self, tensors: Mapping[str, Any]) -> list[str]:
        return [
            name
            for name, tensor in tensors.items()
            if type(tensor) in _PLAIN_TYPES
            and tensor.dtype is not self._initial.get(name)  # spares most tensors a call
            and self._is_converted(name, tensor.dtype)
        ]

    def _is_converted(self, name: str, dtype: torch.dtype) -> bool:
        return dtype is not self._initial.get(_unpruned(name), dtype)

    def repeat(self, names: Iterable[str], live: Mapping[str, Any], saved: Mapping[str, Any]) -> None:
        """Give these tensors the dtypes that their placeholders have in ``saved``."""
        earlier = self.names  # from a newer checkpoint that has turned out to be damaged
        self.names = list(names)
        for name in {*earlier, *self.names}:
            node = saved.get(name)
            if isinstance(node, TensorNode) and type(live.get(name)) in _PLAIN_TYPES:
                live[name].data = live[name].data.to(getattr(torch, node.dtype))


def _unpruned(name: str) -> str:
    return name.removesuffix(internals.PRUNED_SUFFIXES[0])
