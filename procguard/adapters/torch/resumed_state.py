"""Undoes what a resumed script repeats before its first step.

A checkpoint already includes the effects of the script's initialization. If it was taken during an epoch, it
also includes the effects of the code at the top of that epoch. A resumed script runs this code a second time.

This module restores the weights, and undoes the training loop's changes to hyperparameters and registered
state. It does not reload the whole checkpoint, because a script may change hyperparameters after ``prepare``
on purpose. A replica that heals simply loads the peer's state again instead.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import nn

from procguard.adapters.torch.state_difference import listed
from procguard.client.checkpoint.shards import is_dtensor, local
from procguard.client.checkpoint.state_tree import transform
from procguard.client.step.train_state import StateFns

SAMPLE = 8
"""How many leading elements of each parameter are compared to detect a change of the weights."""

_log = logging.getLogger(__name__)


class ResumedState:
    """Records the state after a resume, so that it can be restored before the first step.

    Args:
        script_parts: returns the state that the script has registered.
        reload_model: reads the model from the checkpoint again.
        is_in_epoch: the checkpoint was taken during an epoch, rather than between two.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Any],
        script_parts: Callable[[], Mapping[str, StateFns]],
        reload_model: Callable[[], None],
        *,
        is_in_epoch: bool,
    ) -> None:
        self._optimizers, self._script_parts, self._reload_model = optimizers, script_parts, reload_model
        self._is_in_epoch = is_in_epoch
        self._parameters = dict(model.named_parameters())
        self._weights = self._sample()
        self._resumed_groups = self._copy_groups()
        self._groups: list[dict[str, Any]] = []
        self._parts: dict[str, Any] | None = None

    def epoch_begins(self) -> None:
        """Record the state to restore. Call when setup is over and ``loader.epochs`` is about to yield."""
        if self._parts is None:
            self._restore_weights()
            self._parts = self._copy_parts() if self._is_in_epoch else {}
            if self._is_in_epoch:
                self._groups = self._copy_groups()
            else:
                self._weights = {}

    def epoch_replayed(self) -> None:
        """Reset the hyperparameters to their values at the resume.

        A loop that counts its epochs from 0 repeats the hyperparameter changes of completed epochs.
        """
        if self._parts is None:
            self._parts = self._copy_parts()
        self._restore_groups(self._resumed_groups)
        self._groups = self._resumed_groups if self._is_in_epoch else []

    def loop_replays(self) -> None:
        """Reset the hyperparameters to their values at the resume, if the checkpoint was taken mid-epoch.

        Call when the resumed script is found to count its epochs from 0, not from the saved epoch.
        """
        if self._is_in_epoch:
            self.epoch_replayed()

    def restore(self) -> None:
        """Restore the recorded weights, hyperparameters and script state. Call before the first step."""
        self._restore_weights()
        self._restore_groups(self._groups)
        parts = self._script_parts()
        for key, state in (self._parts or {}).items():
            parts[key].load(transform(state, lambda path, value: value))

    def _sample(self) -> dict[str, tuple[int, bytes]]:
        """Return each parameter's version counter and first few bytes, to detect later changes.

        The bytes are needed because a write through ``.data`` does not increment the version counter.
        """
        return {name: (each._version, _first_bytes(local(each))) for name, each in self._parameters.items()}

    def _restore_weights(self) -> None:
        now = self._sample() if self._weights else {}
        if changed := [name for name, sample in self._weights.items() if sample != now[name]]:
            _log.warning(
                "The script changed %s after the job had resumed, so the model is loaded from the checkpoint "
                "again. Initialize or load weights before prepare()",
                listed(changed),
            )
            self._reload_model()
            self._weights = self._sample()

    def _copy_parts(self) -> dict[str, Any]:
        return {key: transform(each.save(), _host_copy) for key, each in self._script_parts().items()}

    def _copy_groups(self) -> list[dict[str, Any]]:
        return [copy_group(group) for each in self._optimizers for group in each.param_groups]

    def _restore_groups(self, copies: list[dict[str, Any]]) -> None:
        groups = [group for each in self._optimizers for group in each.param_groups]
        for group, values in zip(groups, copies, strict=False):
            restore_group(group, values)


def copied(state: Any) -> Any:
    """Copy a small state with its tensors."""
    return transform(state, lambda path, value: value.clone() if isinstance(value, torch.Tensor) else value)


def copy_group(group: dict[str, Any]) -> dict[str, Any]:
    """Copy the hyperparameters of a parameter group."""
    return {key: copied(value) for key, value in group.items() if key not in ("params", "param_names")}


def restore_group(group: dict[str, Any], values: dict[str, Any]) -> None:
    """Assign hyperparameters. A tensor is changed in place, because a captured graph keeps reading it."""
    for key, value in values.items():
        if isinstance(group.get(key), torch.Tensor):
            group[key].copy_(torch.as_tensor(value))
        else:
            group[key] = value


def _first_bytes(tensor: torch.Tensor) -> bytes:
    values = tensor.detach().as_strided((min(SAMPLE, tensor.numel()),), (1,))
    return bytes(values.cpu().view(torch.uint8).tolist())


def _host_copy(path: str, value: Any) -> Any:
    """Copy a value. Tensors other than DTensors are copied to the CPU, as they are in a heal."""
    if isinstance(value, torch.Tensor):
        return value.detach().clone() if is_dtensor(value) else value.detach().to("cpu", copy=True)
    return value.copy() if hasattr(value, "__array_interface__") else value
