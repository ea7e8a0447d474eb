"""The parameters that training has frozen or unfrozen."""

from __future__ import annotations

from typing import TypedDict

from torch import nn

from procguard.adapters.torch.state.model import ParameterNames


class TrainableRecord(TypedDict):
    requires_grad: dict[str, bool]
    """By the name of each parameter whose flag has changed since training began."""


class Trainable:
    """Saves the ``requires_grad`` flags that have changed.

    The other flags are left to the restarted script, which may have been edited.
    """

    record_type = TrainableRecord

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._names = ParameterNames(model)
        self._parameters = list(model.parameters())
        self._initial = [parameter.requires_grad for parameter in self._parameters]
        self._changed: set[int] = set()

    @property
    def has_changed(self) -> bool:
        return bool(self._changed)

    def save(self) -> TrainableRecord:
        flags = zip(self._parameters, self._initial, strict=True)
        self._changed.update(
            id(parameter) for parameter, initial in flags if parameter.requires_grad != initial
        )
        named = self._model.named_parameters() if self._changed else ()
        changed = {
            self._names.of(key): parameter.requires_grad
            for key, parameter in named
            if id(parameter) in self._changed
        }
        return TrainableRecord(requires_grad=changed)

    def load(self, record: TrainableRecord) -> list[str]:
        """Set the saved flags. The result, the names of what could not be restored, is always empty."""
        flags = record["requires_grad"]
        for key, parameter in self._model.named_parameters():
            if (flag := flags.get(self._names.of(key))) is not None:
                self._changed.add(id(parameter))
                if parameter.requires_grad != flag:
                    parameter.requires_grad_(flag)
        return []
