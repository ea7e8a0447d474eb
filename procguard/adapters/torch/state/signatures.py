"""Detects whether a value has changed. It reads all of the value, because a sample could miss a change.

``Attributes`` takes a *signature* of each attribute when training begins, and compares it in each snapshot.
It saves those that differ, so a signature that equals nothing has its value saved every time. After
``TooLarge``, it uses ``partial_signature`` instead. ``is_data`` means that the value belongs to a dataset,
for which the size limits are lower.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch.nn.parameter import is_lazy

from procguard.adapters.torch import internals
from procguard.adapters.torch.state import objects, rng, subclasses
from procguard.adapters.torch.state.digests import digests
from procguard.adapters.torch.state.graph import (
    DATA_ITEMS_MAX,
    ITEMS_MAX,
    NESTING_MAX,
    ObjectGraph,
    getter_of,
)
from procguard.adapters.torch.state.values import DICTIONARIES, SCALARS
from procguard.arrays.dtensors import local
from procguard.containment.error_log import skipping_unusual_values

SMALL_NUMEL = 256
SAMPLED_ITEMS = 64
KEPT_NUMEL = 2048
"""Up to this size, keeping the bytes of a tensor is faster than a digest."""
FLAT_ITEMS_MAX = 1 << 20
"""The longest container of scalars that is compared. The limits of ``graph`` apply to other containers."""
VISITS_MAX = 100_000
DATA_BYTES_MAX = 16 << 20
DATA_KEYS_MAX = 1024
"""A larger array or dictionary in a dataset holds its samples or a cache."""


class TooLarge(Exception):
    """Comparing the value in each snapshot would take too long."""


class Identity:
    """A signature that is equal only for the same object."""

    def __init__(self, value: Any) -> None:
        self._get: Callable[[], Any] = getter_of(value)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Identity) and self._get() is other._get() is not None

    __hash__ = None  # type: ignore[assignment]


def signature(value: Any, graph: ObjectGraph, *, is_data: bool = False, is_exact: bool = False) -> Any:
    """Return something that compares equal for as long as ``value`` is unchanged. Raises ``TooLarge``.

    The objects in ``value`` count by their identity, because their members are compared separately.
    Without ``is_exact``, a small tensor never compares equal.
    """
    if is_exact and isinstance(value, torch.Tensor):
        return tensor_signature(value)
    return _Signer(graph, is_data).sign(value, 0)


def partial_signature(value: Any, graph: ObjectGraph) -> Any:
    """For a value that is too large, return something that reveals many changes, but proves no equality."""
    if isinstance(value, torch.Tensor):
        return value.shape, None if value.is_inference() else internals.version_of(value)
    if not isinstance(value, objects.CONTAINERS):
        return getattr(value, "shape", None)
    with skipping_unusual_values():
        return len(value), signature(list(islice(value, SAMPLED_ITEMS)), graph, is_data=True)
    return len(value)


def is_same_long_list(value: Any, signed: Any) -> bool:
    """Return True if ``signed`` is a dataset's signature of a long list of scalars that ``value`` equals.

    A list's ``==`` skips identical items without reading them, so this is far faster than a new signature.
    """
    if not (type(value) is list and len(value) > DATA_ITEMS_MAX and type(signed) is tuple):
        return False
    with suppress(Exception):  # from the ``==`` of a new item, such as an array
        return signed[0] is list and bool(signed[1] == value)
    return False


def tensor_signature(tensor: torch.Tensor) -> Any:
    if type(tensor) is torch.Tensor and tensor.is_cpu and tensor.numel() <= KEPT_NUMEL and is_dense(tensor):
        with suppress(TypeError, RuntimeError):  # NumPy lacks some types
            return tensor.shape, tensor.dtype, tensor.detach().clone().numpy().tobytes()
    if subclasses.is_wrapper(tensor):
        return [tensor_signature(plain) for plain in subclasses.plain_tensors(tensor)]
    return digests([tensor])[0] if is_dense(tensor) else Identity(tensor)


class _Signer:
    def __init__(self, graph: ObjectGraph, is_data: bool) -> None:
        self._graph = graph
        self._is_data = is_data
        self._visits_left = VISITS_MAX
        self._bytes_left = DATA_BYTES_MAX if is_data else math.inf

    def sign(self, value: Any, nesting: int) -> Any:
        kind = type(value)
        if kind in SCALARS:
            return kind, value.hex() if kind is float else value  # NaN equals itself, and -0.0 is not 0.0
        # ``graph`` names the objects that existed when training began, and watches their members separately.
        if (path := self._graph.path_of(value)) is not None:
            return path
        if isinstance(value, objects.CONTAINERS):
            return self._container(value, nesting)
        if rng.is_generator(value):
            return object()  # never equal, because an unseeded generator starts elsewhere after a restart
        if isinstance(value, torch.Tensor):
            if not (self._is_data or nesting) and value.numel() <= SMALL_NUMEL and is_dense(value):
                return object()  # saving it costs less than waiting for its device
            self._spend_bytes(value.numel() * value.element_size())
            return tensor_signature(value)
        if objects.is_array(value) and not value.dtype.hasobject:
            self._spend_bytes(value.nbytes)
            return (
                value.shape,
                value.dtype,
                digests([_bytes_of(value)]),
            )
        if objects.is_array(value):
            return self._container(value.reshape(-1).tolist() if value.size <= ITEMS_MAX else value, nesting)
        if isinstance(value, enum.Enum) or not objects.is_value(value):
            return Identity(value)
        return kind, bytes(value) if kind is bytearray else repr(value)

    def _container(self, value: Any, nesting: int) -> Any:
        is_mapping = isinstance(value, DICTIONARIES)
        if len(value) > (DATA_KEYS_MAX if is_mapping and self._is_data else FLAT_ITEMS_MAX):
            raise TooLarge
        contents = [*value, *value.values()] if is_mapping else value
        # A long list of scalars is its own signature, which saves a call per item.
        if len(contents) > SAMPLED_ITEMS and SCALARS.issuperset(map(type, contents)):
            items = list(contents)
        else:
            self._visits_left -= len(contents)
            limit = DATA_ITEMS_MAX if self._is_data else ITEMS_MAX
            if len(value) > limit or self._visits_left < 0 or nesting >= NESTING_MAX:
                raise TooLarge
            items = [self.sign(item, nesting + 1) for item in list(contents)]
        if type(value) not in objects.CONTAINERS:  # a subclass can have attributes too
            items.append(self._container(objects.members_of(value), nesting + 1))
        return type(value), items

    def _spend_bytes(self, count: int) -> None:
        self._bytes_left -= count
        if self._bytes_left < 0:
            raise TooLarge


def _bytes_of(array: Any) -> torch.Tensor:
    return torch.from_numpy(np.require(array, requirements=["C", "W"]).reshape(-1).view(np.uint8))


def is_dense(tensor: torch.Tensor) -> bool:
    """Return whether a snapshot can hold a tensor."""
    if is_lazy(tensor):
        return False
    data = local(tensor)
    is_special = data.layout is not torch.strided or data.is_quantized or data.is_meta or data.is_nested
    # ``ds_tensor`` marks a parameter that DeepSpeed ZeRO 3 has partitioned.
    if is_special or hasattr(tensor, "ds_tensor") or type(data) not in (torch.Tensor, torch.nn.Parameter):
        return False
    return not data.numel() or bool(data.untyped_storage().nbytes())  # FSDP frees gathered weights
