"""Finds out whether a rank's own gradients are finite, before their average spreads a NaN to all ranks."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch

from procguard.adapters.torch import internals
from procguard.arrays.dtensors import local
from procguard.containment.parts import NAN_CHECK


class OwnGradients:
    """Reads every gradient, so ``NanWatch`` uses it only for the steps that are repeated after a NaN."""

    def __init__(self, model: torch.nn.Module, parameters: Iterable[torch.Tensor]) -> None:
        self._hooks: list[Any] = []
        self._watched: dict[int, torch.Tensor] = {}
        self._are_finite: list[torch.Tensor] = []
        self._watch(parameters)
        for module in model.modules():
            # FSDP2 computes with other tensors, which the module holds only while it runs.
            if hasattr(module, "unshard"):
                self._hooks.append(module.register_forward_pre_hook(self._before_forward))

    def take_non_finite(self) -> bool:
        """Return whether any gradient since the last call was NaN or infinite."""
        results, self._are_finite = self._are_finite, []
        return not all(results)

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def _watch(self, parameters: Iterable[torch.Tensor]) -> None:
        for parameter in parameters:
            is_trained = parameter.requires_grad and not torch.nn.parameter.is_lazy(parameter)
            if is_trained and id(parameter) not in self._watched:
                self._watched[id(parameter)] = parameter  # keeps its ID from being reused
                self._hooks.append(parameter.register_hook(self._record))

    @internals.outside_of_dynamo
    @NAN_CHECK.function()
    def _before_forward(self, module: torch.nn.Module, *_: Any) -> None:
        self._watch(module.parameters())

    @internals.outside_of_dynamo
    @NAN_CHECK.function()
    def _record(self, gradient: torch.Tensor | None) -> None:
        if gradient is not None:
            values = local(gradient.detach())
            if values.is_sparse:
                values = values.coalesce().values()
            # ``isfinite`` rejects compressed sparse layouts and some float8 types.
            if values.layout is torch.strided and values.dtype.itemsize > 1:
                self._are_finite.append(values.isfinite().all())
