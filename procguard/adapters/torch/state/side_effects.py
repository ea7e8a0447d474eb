"""Undoes what a script's hook does to the training state, when only ProcGuard has called that hook.

Snapshots and resumes call Lightning hooks, such as ``on_save_checkpoint``, at times when a plain run would
not. ``lightning_hooks`` and ``lightning_state`` take these backups first, so that the result of training
stays the same.
"""

from __future__ import annotations

import operator
import os
from collections import deque
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Any

import torch

from procguard.adapters.torch.state import objects
from procguard.adapters.torch.state.digests import digests
from procguard.adapters.torch.state.signatures import is_dense
from procguard.adapters.torch.state.values import SCALARS
from procguard.arrays.dtensors import local
from procguard.snapshots.memory import spare_bytes

SMALL_BYTES = 64 << 20
_MUTABLE = (list, dict, set, deque)


class AttributeBackup:
    """The direct attributes of some objects, and the items of those that are containers."""

    def __init__(self, owners: Iterable[Any]) -> None:
        self._members = [(owner, objects.members_of(owner)) for owner in owners]
        values = (member for _, members in self._members for member in members.values())
        self._items = [(value, _items_of(value)) for value in values if isinstance(value, _MUTABLE)]

    def restore(self, *, only_scalars: bool = False) -> None:
        """Undo the changes. With ``only_scalars``, keep the objects and containers that a hook has built."""
        for owner, before in self._members:
            now = objects.members_of(owner)
            for key in now.keys() | before.keys():
                if only_scalars and type(now.get(key)) not in SCALARS:
                    continue
                if key not in before:
                    objects.remove(owner, key)
                elif key not in now or now[key] is not before[key]:
                    objects.assign(owner, key, before[key])
        if only_scalars:
            return
        for container, items in self._items:
            current = _items_of(container)
            if len(current) != len(items) or any(map(operator.is_not, current, items)):
                # ``_items_of`` lists a dictionary's keys and values alternately.
                pairs = zip(items[::2], items[1::2], strict=False)
                objects.refilled(container, dict(pairs) if isinstance(container, dict) else items)


class TensorBackup:
    """Detects any change of some tensors, and keeps a copy of them if that is affordable.

    Args:
        may_copy_large: whether the caller can afford the time to copy a large state, besides hashing it.
    """

    def __init__(self, tensors: Sequence[torch.Tensor], *, may_copy_large: bool) -> None:
        self._tensors = [local(tensor).detach() for tensor in tensors if is_dense(tensor)]
        self._digests = digests(self._tensors)
        size = sum(tensor.nbytes for tensor in self._tensors)
        ranks = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
        is_affordable = size <= SMALL_BYTES or (may_copy_large and size * ranks <= spare_bytes(ranks))
        self._copies = [tensor.to("cpu", copy=True) for tensor in self._tensors] if is_affordable else None

    def has_changed(self) -> bool:
        return digests(self._tensors) != self._digests

    def restore(self) -> bool:
        """Copy the saved values back. Returns False if there is no copy."""
        for tensor, saved in zip(self._tensors, self._copies or (), strict=False):
            tensor.copy_(saved)
        return self._copies is not None


def _items_of(container: Any) -> list[Any]:
    return list(chain.from_iterable(container.items()) if isinstance(container, dict) else container)
