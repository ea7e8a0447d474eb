"""Loads state into the tensors that an optimizer, a scheduler or a scaler already holds.

``load_state_dict`` puts new tensors in their places, but the script or a captured CUDA graph still has the
old ones. After ``AdamW(parameters, lr=rate)``, ``rate.fill_()`` would no longer reach the optimizer.
``load_state`` therefore copies each loaded value into the old tensor, and puts that tensor back.

The exception is a tensor that training itself has replaced. After ``group["lr"] = rate * decay``, the script
counts on ``rate`` to keep its value. ``watch`` remembers an object's *first* tensors, and ``state_of`` adds
the places that no longer hold them to its state dict.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils.weak import WeakIdKeyDictionary

from procguard.adapters.torch.model import places
from procguard.adapters.torch.model.places import Place
from procguard.arrays.dtensors import is_dtensor, local
from procguard.snapshots.state_keys import REPLACED_TENSORS_KEY

_Memory = tuple[StorageWeakRef, int]

_first_tensors = WeakIdKeyDictionary()
"""The ``_Memory`` at each place of each watched object, by its ID. It keeps no object or tensor alive."""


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


def functions_for(load: Callable[[Any], Any], save: Callable[[], Any]) -> tuple[Any, Any]:
    """Replace an object's own two methods with ``load_state`` and ``state_of``. Other functions stay."""
    owner = getattr(save, "__self__", None)
    if owner is None or (load, save) != (
        getattr(owner, "load_state_dict", None),
        getattr(owner, "state_dict", None),
    ):
        return load, save
    watch(owner)
    return partial(load_state, owner), partial(state_of, owner)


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
        loaded = places.value_at(owner, place)
        if loaded is tensor or not _can_hold(tensor, loaded):
            continue
        if _memory_of(tensor) != _memory_of(loaded):
            if id(tensor) not in filled:
                tensor.detach().copy_(loaded.detach())
            elif not _are_equal(tensor, loaded):
                continue
        filled.add(id(tensor))
        places.put(owner, place, tensor)


def is_loaded(tensor: torch.Tensor, saved: torch.Tensor) -> bool:
    """Return whether ``tensor`` is a first tensor of a watched object, and has its saved value already.

    Another object that holds it, as in ``model.rates = [rate]``, must then keep it too.
    """
    if not (_is_plain(tensor) and _is_plain(saved)):
        return False
    memory = _memory_of(tensor)
    watched = (first for by_owner in _first_tensors.values() for first in by_owner.values())
    return any(memory in first.values() for first in watched) and _are_equal(tensor, saved)


def _first_of(owner: Any) -> dict[Place, _Memory]:
    # A scheduler with ``__slots__`` has no weak references, but lives about as long as its optimizer.
    anchor = owner if hasattr(owner, "__weakref__") else getattr(owner, "optimizer", None)
    if not hasattr(anchor, "__weakref__") or isinstance(owner, torch.nn.Module):  # a module loads in place
        return {}
    by_owner: dict[int, dict[Place, _Memory]] = _first_tensors.setdefault(anchor, {})
    if id(owner) not in by_owner:
        by_owner[id(owner)] = {
            place: _memory_of(tensor)
            for place, tensor in _tensors_of(owner)
            if not _is_parameter_state(place)
        }
    return by_owner[id(owner)]


def _holds_first(owner: Any, place: Place) -> bool:
    first = _first_of(owner).get(place)
    tensor = places.value_at(owner, place)
    return first is not None and _is_plain(tensor) and _memory_of(tensor) == first


def _tensors_of(owner: Any) -> list[tuple[Place, torch.Tensor]]:
    """Return all tensors of an optimizer or a scheduler, and the scalars of any other object.

    The larger tensors of other objects are left to their own ``load_state_dict``.
    """
    attributes = places.attributes_of(owner)
    is_whole = hasattr(owner, "param_groups") or "optimizer" in attributes or "optimizers" in attributes
    return [
        (place, tensor)
        for place, tensor in places.tensors_of(owner)
        if _is_plain(tensor) and (is_whole or tensor.numel() == 1)
    ]


def _are_equal(first: torch.Tensor, second: torch.Tensor) -> bool:
    return bool(torch.equal(local(first).cpu(), local(second).cpu()))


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
