"""Undoes the side effects of code that a script runs again when it resumes from a checkpoint.

A resumed script repeats its setup, such as weight initialization. After a mid-epoch checkpoint, it also
repeats the code at the top of the epoch, such as a learning rate decay. The checkpoint already includes these
effects, so they must not apply twice.

Before the first step, this module restores the weights. It also reverts the changes that repeated code in the
training loop made to the hyperparameters or to the script's additional state (see
``Manager.register_state_dict_fn``). It does not reload the whole checkpoint, because the script's setup may
have changed hyperparameters on purpose.

``loader.epochs()`` calls ``epoch_begins``. For ``range(n)``, which counts from 0 again, ``LoopDriver`` calls
``on_loop_restarted`` and ``on_epoch_skipped`` instead. ``restore`` comes last. The first step then has these
hyperparameters::

                      checkpoint in mid-epoch    checkpoint between two epochs
    loader.epochs()   as after the setup         as after the setup and the top of the epoch
    range(n)          as in the checkpoint       as in the checkpoint, plus changes after the last skip

With ``range(n)``, the first call comes only after the top of epoch 0 has run. The setup's changes cannot be
told from that code's, so both are reverted.

The functions at the end, which copy or sample state, also serve ``DiscoveredState`` and ``ManagerState``.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import nn

from procguard.adapters.torch.replicas.verification.state_difference import format_keys
from procguard.adapters.torch.state.digests import digests
from procguard.adapters.torch.state.signatures import is_dense
from procguard.arrays.dtensors import is_dtensor
from procguard.client.healing.state_tree import transform
from procguard.client.step.train_state import StateFns
from procguard.system.logs import once_per_console

_SCALARS = frozenset({type(None), bool, int, float, str})
FINGERPRINT_NUMEL = 8

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class ResumedState:
    """A snapshot of the state after a resume, to be restored before the first step.

    Args:
        get_registered_state: returns the save and load functions that the script has registered, by key.
        reload_model: reloads the model from the checkpoint.
        is_mid_epoch: whether the checkpoint was taken in the middle of an epoch.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[Any],
        get_registered_state: Callable[[], Mapping[str, StateFns]],
        reload_model: Callable[[], None],
        *,
        is_mid_epoch: bool,
    ) -> None:
        self._get_registered_state = get_registered_state
        self._reload_model = reload_model
        self._optimizers = optimizers
        self._is_mid_epoch = is_mid_epoch
        self._parameters = dict(model.named_parameters())
        self._expected_digests = self._digest_weights()
        """The model is reloaded if a weight differs from these. If empty, the script's changes are kept."""
        self._checkpoint_groups = self._copy_groups()
        """The optimizers' hyperparameters as the checkpoint had them."""
        self._groups_to_restore: list[dict[str, Any]] = []
        """The hyperparameters that ``restore`` sets. If empty, the script's changes are kept."""
        self._registered_state: dict[str, Any] | None = None
        """The state that ``restore`` loads. None until the script's loop has begun."""
        self._devices: dict[tuple[str, str], torch.device] = {}
        """Where each tensor of ``_registered_state`` was, by its key and path."""

    def epoch_begins(self) -> None:
        """Take the snapshot. Call after the script's setup, just before ``loader.epochs`` yields an epoch."""
        if self._registered_state is not None:  # only the first epoch after the resume counts
            return
        self._restore_weights()
        if self._is_mid_epoch:
            self._registered_state = self._copy_registered_state()
            self._groups_to_restore = self._copy_groups()
        else:
            # The code at the top of this epoch runs for the first time, so ``restore`` must undo nothing.
            self._registered_state = {}
            self._expected_digests = {}

    def on_epoch_skipped(self) -> None:
        """Revert hyperparameter changes made while the loop repeated an already completed epoch.

        For example, ``for epoch in range(n)`` starts at 0 again after a resume. The loader yields no batches
        for completed epochs, but a ``scheduler.step()`` in the loop body still runs.
        """
        if self._registered_state is None:
            self._registered_state = self._copy_registered_state()
        self._restore_groups(self._checkpoint_groups)
        self._groups_to_restore = self._checkpoint_groups if self._is_mid_epoch else []

    def on_loop_restarted(self) -> None:
        """Reset the hyperparameters if a script that resumed mid-epoch restarts its loop at epoch 0."""
        if self._is_mid_epoch:
            self.on_epoch_skipped()

    def restore(self) -> None:
        """Restore the weights, hyperparameters and registered state. Call before the first step."""
        self._restore_weights()
        self._restore_groups(self._groups_to_restore)
        parts = self._get_registered_state()
        for key, state in (self._registered_state or {}).items():
            parts[key].load(transform(state, partial(self._on_its_device, key)))

    def _digest_weights(self) -> dict[str, bytes]:
        """Return a checksum of each dense parameter, by name.

        Read all of each parameter, because a write through ``.data`` leaves no other trace.
        """
        dense = {name: parameter for name, parameter in self._parameters.items() if is_dense(parameter)}
        return dict(zip(dense, digests(list(dense.values())), strict=True))

    def _restore_weights(self) -> None:
        now = self._digest_weights() if self._expected_digests else {}
        if changed := [name for name, digest in self._expected_digests.items() if digest != now[name]]:
            _log.warning(
                "The script changed %s after the job had resumed, so the model is loaded from the checkpoint "
                "again. Initialize or load weights before prepare()",
                format_keys(changed),
            )
            self._reload_model()
            self._expected_digests = self._digest_weights()

    def _copy_registered_state(self) -> dict[str, Any]:
        return {
            key: transform(registered.save(), partial(self._copy_to_host, key))
            for key, registered in self._get_registered_state().items()
        }

    def _copy_to_host(self, key: str, path: str, value: Any) -> Any:
        if isinstance(value, torch.Tensor):
            self._devices[key, path] = value.device
        return _host_copy(path, value)

    def _on_its_device(self, key: str, path: str, value: Any) -> Any:
        return value.to(self._devices[key, path]) if isinstance(value, torch.Tensor) else value

    def _copy_groups(self) -> list[dict[str, Any]]:
        return [
            copy_hyperparameters(group) for optimizer in self._optimizers for group in optimizer.param_groups
        ]

    def _restore_groups(self, copies: list[dict[str, Any]]) -> None:
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        for group, values in zip(groups, copies, strict=False):
            restore_hyperparameters(group, values)


def clone_state(state: Any) -> Any:
    """Copy a nested state, including its tensors."""
    if type(state) in _SCALARS:
        return state
    if type(state) in (list, tuple) and _SCALARS.issuperset(map(type, state)):
        return state[:]
    return transform(state, lambda path, value: value.clone() if isinstance(value, torch.Tensor) else value)


def clone_values(values: dict[str, Any]) -> dict[str, Any]:
    """Like ``clone_state``, but fast for the mostly flat dicts that are copied in every step."""
    return {key: value if type(value) in _SCALARS else clone_state(value) for key, value in values.items()}


def copy_hyperparameters(group: dict[str, Any]) -> dict[str, Any]:
    return clone_values({key: value for key, value in group.items() if key not in ("params", "param_names")})


def restore_hyperparameters(group: dict[str, Any], values: dict[str, Any]) -> None:
    """Set a parameter group's hyperparameters. Tensors are updated in place to keep CUDA graphs valid."""
    for key, value in values.items():
        if isinstance(group.get(key), torch.Tensor):
            group[key].copy_(torch.as_tensor(value))
        else:
            group[key] = value


def first_bytes(tensor: torch.Tensor) -> bytes:
    """Return the first few elements of a tensor's memory, as a cheap sign of change."""
    values = tensor.detach().as_strided((min(FINGERPRINT_NUMEL, tensor.numel()),), (1,))
    return bytes(values.cpu().view(torch.uint8).tolist())


def _host_copy(path: str, value: Any) -> Any:
    """Copy a value. Tensors other than DTensors go to the CPU, like those received from a peer."""
    if isinstance(value, torch.Tensor):
        return value.detach().clone() if is_dtensor(value) else value.detach().to("cpu", copy=True)
    return value.copy() if hasattr(value, "__array_interface__") else value
