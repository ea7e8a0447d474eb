"""Loads state into the tensors that an optimizer, a scheduler or a scaler already holds.

``load_state_dict`` puts new tensors in their places, but the script or a captured CUDA graph still has the
old ones. After ``AdamW(parameters, lr=rate)``, ``rate.fill_()`` would no longer reach the optimizer.
``load_state`` therefore copies each loaded value into the old tensor, and puts that tensor back.

The exception is a tensor that training itself has replaced. After ``group["lr"] = rate * decay``, the script
counts on ``rate`` to keep its value. ``watch`` remembers an object's *first* tensors, and ``state_of`` adds
the places that no longer hold them to its state dict. A *place* is the path of keys that leads to a tensor.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch.multiprocessing.reductions import StorageWeakRef
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.weak import WeakIdKeyDictionary

from procguard.arrays.dtensors import is_dtensor, local
from procguard.snapshots.state_keys import REPLACED_TENSORS_KEY

DEPTH_MAX = 12

Place = tuple[Any, ...]
_Memory = tuple[StorageWeakRef, int]

_first_tensors = WeakIdKeyDictionary()
"""The ``_Memory`` at each place of each watched object. It keeps neither the object nor a tensor alive."""


def watch(owner: Any) -> None:
    """Remember the tensors with which ``owner`` begins training. Only the first call counts."""
    _first_of(owner)


def state_of(owner: Any) -> Any:
    """Return ``owner.state_dict()``, in the form that ``load_state`` takes."""
    state = owner.state_dict()
    if type(state) in (dict, OrderedDict) and _first_of(owner):
        return state | {REPLACED_TENSORS_KEY: replaced_in(owner)}
    return state


def replaced_in(owner: Any) -> list[str]:
    """Name the places of ``owner`` whose first tensor training has replaced."""
    return [_name(place) for place in _first_of(owner) if not _holds_first(owner, place)]


def load_state(owner: Any, state: Any) -> None:
    """Call ``owner.load_state_dict`` with a result of ``state_of``, and keep the owner's tensors."""
    state, replaced = split_state(state)
    with loading_into_tensors(owner, replaced):
        owner.load_state_dict(state)


def split_state(state: Any) -> tuple[Any, list[str] | None]:
    """Return the object's own state dict, and the replaced places if ``state_of`` has recorded them."""
    if type(state) not in (dict, OrderedDict) or REPLACED_TENSORS_KEY not in state:
        return state, None
    own = state.copy()
    return own, own.pop(REPLACED_TENSORS_KEY)


@contextmanager
def loading_into_tensors(owner: Any, replaced: list[str] | None) -> Iterator[None]:
    """Like ``keeping_tensors``, for a block that loads a state in which ``replaced`` had been replaced.

    The tensors of an optimizer are its own, but another object may hold views of the model's weights. Such an
    object therefore keeps only the first tensors for which ``replaced`` vouches.
    """
    excluded = set(replaced or ())
    is_optimizer = hasattr(owner, "param_groups")

    def may_overwrite(place: Place) -> bool:
        if not _holds_first(owner, place):
            return is_optimizer
        return (is_optimizer or replaced is not None) and _name(place) not in excluded

    with keeping_tensors(owner, may_overwrite):
        yield


@contextmanager
def keeping_tensors(owner: Any, may_overwrite: Callable[[Place], bool] = lambda _: True) -> Iterator[None]:
    """After the block, return the tensors of ``owner`` to their places, with the loaded values."""
    held = [(place, tensor) for place, tensor in _tensors_of(owner) if may_overwrite(place)]
    yield
    # Several places may have shared a tensor, as parameter groups share their default learning rate.
    filled = set[int]()
    for place, tensor in held:
        loaded = _at(owner, place)
        if loaded is tensor or not _can_hold(tensor, loaded):
            continue
        if _memory_of(tensor) != _memory_of(loaded):
            if id(tensor) not in filled:
                tensor.detach().copy_(loaded.detach())
            elif not torch.equal(local(tensor).cpu(), local(loaded).cpu()):
                continue
        filled.add(id(tensor))
        _put(owner, place, tensor)


def _first_of(owner: Any) -> dict[Place, _Memory]:
    if not hasattr(owner, "__weakref__") or isinstance(owner, torch.nn.Module):  # a module loads in place
        return {}
    if owner not in _first_tensors:
        _first_tensors[owner] = {
            place: _memory_of(tensor)
            for place, tensor in _tensors_of(owner)
            if not _is_parameter_state(place)
        }
    first: dict[Place, _Memory] = _first_tensors[owner]
    return first


def _holds_first(owner: Any, place: Place) -> bool:
    first = _first_of(owner).get(place)
    return first is not None and _is_plain(tensor := _at(owner, place)) and _memory_of(tensor) == first


def _memory_of(tensor: torch.Tensor) -> _Memory:
    shard = local(tensor)
    return StorageWeakRef(shard.untyped_storage()), shard.storage_offset()


def _is_parameter_state(place: Place) -> bool:
    """Return whether a place is in ``optimizer.state``, whose keys are the parameters."""
    return any(isinstance(key, torch.Tensor) for key in place)


def _name(place: Place) -> str:
    return ".".join(map(str, place))


def _is_plain(value: Any) -> bool:
    """Return whether ``copy_`` can fill a value. Parameters are left to the model."""
    tensor = local(value) if is_dtensor(value) else value
    return (
        type(tensor) is torch.Tensor
        and not isinstance(value, torch.nn.Parameter)
        and tensor.layout is torch.strided
        and not (tensor.is_nested or tensor.is_inference() or tensor.is_meta)
        and 0 not in tensor.stride()
    )


def _can_hold(tensor: torch.Tensor, loaded: Any) -> bool:
    """Only a scalar changes its device, because a peer's learning rate arrives in host memory."""
    return (
        _is_plain(loaded)
        and (tensor.shape, tensor.dtype) == (loaded.shape, loaded.dtype)
        and getattr(tensor, "placements", None) == getattr(loaded, "placements", None)
        and (tensor.device == loaded.device or tensor.numel() == 1)
    )


def _items_of_object(owner: Any) -> dict[Any, Any]:
    return {} if isinstance(owner, torch.nn.Module) else getattr(owner, "__dict__", {})


def _items_of(value: Any) -> Any:
    """Return the container that has the items of ``value``, or None if it is not searched."""
    if isinstance(value, (dict, list)) or type(value) is tuple:
        return value
    return vars(value) if isinstance(value, (Optimizer, LRScheduler)) else None


def _tensors_of(owner: Any) -> list[tuple[Place, torch.Tensor]]:
    """Return all tensors of an optimizer or a scheduler, and the scalars of any other object.

    The larger tensors of other objects are left to their own ``load_state_dict``.
    """
    items = _items_of_object(owner)
    is_whole = hasattr(owner, "param_groups") or "optimizer" in items or "optimizers" in items
    return [(place, tensor) for place, tensor in _tensors_in(items) if is_whole or tensor.numel() == 1]


def _tensors_in(items: Any, parents: tuple[int, ...] = ()) -> Iterator[tuple[Place, torch.Tensor]]:
    if id(items) in parents or len(parents) > DEPTH_MAX:
        return
    for key, value in dict.items(items) if isinstance(items, dict) else enumerate(items):
        if isinstance(value, torch.Tensor):
            if _is_plain(value):
                yield (key,), value
        # A scheduler does not load its optimizer, unlike a wrapper such as Accelerate's.
        elif (inner := _items_of(value)) and not (key == "optimizer" and "last_epoch" in items):
            for place, tensor in _tensors_in(inner, (*parents, id(items))):
                yield (key, *place), tensor


def _at(owner: Any, place: Place) -> Any:
    """Return the value at a place, or None if the place no longer exists."""
    value: Any = _items_of_object(owner)
    for key in place:
        items = _items_of(value)
        if isinstance(items, dict):
            value = dict.get(items, key)
        elif items is not None and type(key) is int and key < len(items):
            value = items[key]
        else:
            return None
    return value


def _put(owner: Any, place: Place, value: Any) -> None:
    items = _items_of(_at(owner, place[:-1]))
    index = place[-1]
    if type(items) is tuple:  # such as Adam's ``betas``
        _put(owner, place[:-1], (*items[:index], value, *items[index + 1 :]))
    else:
        items[index] = value
