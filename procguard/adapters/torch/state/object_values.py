"""Extends the value encoder to everything that discovery can find.

The base classes in ``values`` handle scalars, containers and RNGs. They call ``decode_item`` for each item of
a container, and ``encode_instance`` or ``decode_instance`` for anything else. That becomes a tagged dict:

| Tag | Stands for |
|---|---|
| ``reference``, ``address`` | An object that existed when training began, or its ``id``, by its path |
| ``object`` | A later object, with its attributes. A restarted script gets a new one, unless it has one |
| ``same`` | Another occurrence of such an object, by its number |
| ``weight`` | A tensor that shares the memory of a weight, and does so again after a resume |
| ``tensor`` | A tensor that is on a device, sharded or trained |
| ``numbers``, ``log`` | A long list of numbers or of flat dictionaries, as an array |
| ``enum member``, ``function`` | An enum's member, or a function of the script in a dataset, by name |
| ``removed`` | An attribute that training has deleted |
| ``omitted`` | Anything else, such as an open file. The decoder lists it in ``lost`` |

If encoding raises, as the script's own methods may, ``attributes`` records the value as ``omitted``.

*Discovery* is the search of ``attributes`` for what training has changed. In decoding, ``live`` is the value
that the restarted script has in the same place. It is reused where possible, because other objects may refer
to it. *Declared* state is the result of an object's own ``state_dict()``.
"""

from __future__ import annotations

import copy
import enum
from collections.abc import Callable, Collection
from functools import cached_property
from types import FunctionType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.parameter import is_lazy

from procguard.adapters.torch import internals
from procguard.adapters.torch.model import held_tensors
from procguard.adapters.torch.state import objects, transforms
from procguard.adapters.torch.state.graph import ObjectGraph, join
from procguard.adapters.torch.state.shortcuts import logs
from procguard.adapters.torch.state.signatures import SMALL_NUMEL, is_dense, signature
from procguard.adapters.torch.state.values import (
    DICTIONARIES,
    FROZEN_DICT,
    MAPPINGS,
    SCALARS,
    TYPE_KEY,
    Decoder,
    Encoder,
    member_of,
    tag_of,
)
from procguard.arrays.dtensors import is_dtensor
from procguard.containment.causes import is_unrelated_to_value

NUMBERS_FROM = 256
"""A longer list of numbers is stored as an array, which a snapshot copies much faster."""
REMOVED = {TYPE_KEY: "removed"}
"""Stands for an attribute that training has deleted."""
_DROPPED = object()
"""Marks a dictionary entry of a declared state that cannot be restored, until ``decode`` removes it."""


class Unrestorable(Exception):
    """The restarted script has no value that the saved one could be turned into."""


DECODING_ERRORS = (Unrestorable, AttributeError, LookupError, TypeError, ValueError)


def omitted(value: Any) -> dict[str, Any]:
    """Return the record of a value that cannot be saved.

    A function or class is described by its name, so that the decoder recognizes it in the live state.
    """
    name = getattr(value, "__qualname__", "") if callable(value) else ""
    return {TYPE_KEY: "omitted", "class": type(value).__name__, "name": name if type(name) is str else ""}


def has_omission(encoded: Any) -> bool:
    """Return whether any part of an encoded value could not be saved."""
    if isinstance(encoded, dict):
        return tag_of(encoded) == "omitted" or any(map(has_omission, encoded.values()))
    return isinstance(encoded, (list, tuple)) and any(map(has_omission, encoded))


def device_name(device: torch.device) -> str:
    """Name a device for a tensor's record. The current one has no index, as in an encoded record."""
    return device.type if torch.empty(0, device=device.type).device == device else str(device)


class ObjectEncoder(Encoder):
    """Encodes the values of one snapshot. Without ``copies``, the result shares the memory of tensors."""

    depth_max = 12
    unconverted = SCALARS

    def __init__(self, graph: ObjectGraph, *, copies: bool = False) -> None:
        self._graph = graph
        self._copies = copies
        self._weights: dict[object, str] = {}
        self._numbers: dict[int, tuple[int, Any]] = {}
        """Each object that was encoded, with the number by which later occurrences refer to it."""
        self.is_in_dataset = False
        """Whether the next value belongs to a dataset, so that its callables are transforms."""

    def encode(self, value: Any, parents: tuple[int, ...] = ()) -> Any:
        kind = type(value)
        if kind in SCALARS:
            return value
        if (path := self._graph.path_of(value)) is not None:
            return {TYPE_KEY: "reference", "path": path}
        if id(value) in self._numbers:
            number, _ = self._numbers[id(value)]
            return {TYPE_KEY: "same", "number": number}
        if isinstance(value, torch.Tensor):
            return self._tensor(value)
        if objects.is_array(value) and value.dtype.kind in "biufcmMSU":
            if isinstance(value, np.generic):
                return value
            return np.array(value) if self._copies else np.asarray(value)
        # A *log* is a long list of flat entries, which is packed into one array. ``parents`` has the IDs of
        # the enclosing containers, to detect cycles.
        if kind is list and len(parents) < self.depth_max and id(value) not in parents and logs.is_log(value):
            return logs.pack(value, lambda item: self.encode(item, (*parents, id(value))))
        if kind is list and len(value) > NUMBERS_FROM and {*map(type, value)} in ({int}, {float}):
            numbers = np.array(value)
            if numbers.dtype.kind == ("i" if type(value[0]) is int else "f"):
                return {TYPE_KEY: "numbers", "items": numbers}
        # Some keys are the ``id()`` of known objects. See ``_key``.
        if (kind in MAPPINGS or kind is FROZEN_DICT) and any(map(self._graph.path_at_address, value)):
            items = [
                [self._key(key), self.encode(item, (*parents, id(value)))] for key, item in value.items()
            ]
            return {TYPE_KEY: kind.__name__, "items": items}
        encoded = super().encode(value, parents)
        return copy.copy(encoded) if encoded is value else encoded

    def _key(self, key: Any) -> Any:
        """Encode a dictionary key.

        A script may index a dictionary by ``id(parameter)``, which differs in the next process.
        """
        path = self._graph.path_at_address(key)
        return self.encode(key) if path is None else {TYPE_KEY: "address", "path": path}

    def _tensor(self, tensor: torch.Tensor) -> Any:
        if not is_dense(tensor):
            return omitted(tensor)
        if (path := self.weight_sharing(tensor)) is not None:
            return {TYPE_KEY: "weight", "path": path}
        data = tensor.detach().clone() if self._copies else tensor.detach()
        # The decoder takes a bare tensor for an unsharded, untrained CPU tensor. Others need a record.
        if tensor.is_cpu and not (is_dtensor(tensor) or (tensor.requires_grad and tensor.is_leaf)):
            return data
        facts = {"device": tensor.device.type, "is_sharded": is_dtensor(tensor)}
        return {
            TYPE_KEY: "tensor",
            "data": data,
            "is_trained": tensor.requires_grad and tensor.is_leaf,
        } | facts

    def weight_sharing(self, tensor: torch.Tensor) -> str | None:
        """Return the path of the weight that is the same memory as ``tensor``, if there is one."""
        for path, weight in self._unexamined_weights.pop(tensor.shape, ()):
            if is_dense(weight):
                self._weights[_memory_of(weight)] = path
        return self._weights.get(_memory_of(tensor))

    @cached_property
    def _unexamined_weights(self) -> dict[torch.Size, list[tuple[str, torch.Tensor]]]:
        """The weights by shape. Examining all takes long, and most attributes have the shape of none."""
        found: dict[torch.Size, list[tuple[str, torch.Tensor]]] = {}
        for path in self._graph.weights:
            if (weight := self._graph.object_at(path)) is not None and not is_lazy(weight):
                found.setdefault(weight.shape, []).append((path, weight))
        return found

    def encode_instance(self, value: Any, convert: Callable[[Any], Any]) -> Any:
        record: dict[str, Any] = {TYPE_KEY: "object", "class": objects.class_name(type(value))}
        if isinstance(value, enum.Enum):
            return record | {TYPE_KEY: "enum member", "name": value.name, "value": convert(value.value)}
        base = next((base for base in objects.CONTAINER_BASES if isinstance(value, base)), None)
        # A *part* is an object whose attributes may be training state, such as one of the script's classes.
        is_part = not objects.is_value(value) and objects.is_part_of(value, None, follows_libraries=False)
        is_library_data = objects.is_dataset(value) and objects.library_of(type(value)) is not None
        if self.is_in_dataset and type(value) is FunctionType and (name := transforms.function_name(value)):
            return {TYPE_KEY: "function", "name": name}
        # After ``dataset.transform = Compose(...)``, the transform is saved even though a library defines it.
        if self.is_in_dataset and transforms.can_save(value, self._graph):
            signature(objects.members_of(value), self._graph, is_data=True)  # raises for a large vocabulary
            record["children"] = list(internals.children_of(value)) if isinstance(value, nn.Module) else []
        elif base is None and (not is_part or is_library_data or isinstance(value, torch.optim.Optimizer)):
            return omitted(value)
        # Numbered before its members are encoded, so that a cycle ends in a ``same`` record.
        record["number"] = len(self._numbers)
        self._numbers[id(value)] = record["number"], value
        if base is not None:
            record["items"] = convert(dict(value.items()) if isinstance(value, DICTIONARIES) else list(value))
        members = objects.members_of(value, with_tensors=True)
        record["members"] = {key: convert(member) for key, member in members.items()}
        if declaration := objects.declaration_of(value):
            record["declared"] = convert(declaration.save())
        return record

    def unsupported(self, value: Any) -> Any:
        return omitted(value)


class ObjectDecoder(Decoder):
    """Decodes the values of one snapshot.

    Args:
        rebuilds_caches: whether the script may count on a restart to rebuild its caches. If a member of an
            object is lost, all of its scalars are then left alone, not only its flags. They may describe
            that member, as the length of a cache does.
        shared: the IDs of the live values that several attributes hold.

    Attributes:
        lost: the paths of the values that could not be restored.
    """

    def __init__(
        self, graph: ObjectGraph, *, rebuilds_caches: bool = False, shared: Collection[int] = ()
    ) -> None:
        super().__init__()
        self._shared = shared
        self._rebuilds_caches = rebuilds_caches
        self.lost: list[str] = []
        self._graph = graph
        self._path = list[str]()
        self._objects: dict[int, Any] = {}
        # The two entry points, ``attribute`` and ``declared``, set these modes for the value that they
        # decode.
        self._in_place = False
        """Whether live containers and tensors are overwritten instead of replaced."""
        self._is_declared = False
        """Whether an item that cannot be restored is dropped, instead of failing the whole value."""

    def attribute(self, path: str, saved: Any, live: Any, *, in_place: bool) -> Any:
        """Return the value of an attribute, or raise one of ``DECODING_ERRORS``.

        With ``in_place``, a container or tensor in ``live`` is overwritten, since others may refer to it.
        """
        outer = self._path, self._in_place, self._is_declared
        self._path = [path]
        self._in_place = in_place
        self._is_declared = False
        try:
            return self.decode(saved, live)
        finally:
            self._path, self._in_place, self._is_declared = outer

    def declared(self, path: str, saved: Any, live: Any) -> Any:
        """Return a state for ``load_state_dict``. It lacks only the values that cannot be restored."""
        outer = self._path, self._in_place, self._is_declared
        self._path = [path]
        self._in_place = False
        self._is_declared = True
        try:
            return self.decode(saved, live)
        finally:
            self._path, self._in_place, self._is_declared = outer

    def load_members(self, path: str, owner: Any, saved: dict[str, Any], replaced: set[str]) -> None:
        """Set the members of an object.

        Suppose that training has set ``self.file = open(...)`` and ``self.is_open = True``. The file cannot
        be restored, and the flag alone would keep the object from opening it again. So flags come last, and
        are left alone if a member is missing.

        ``replaced`` has the keys to which training assigned a new container or tensor.
        """
        # A module's non-persistent buffer has a plain key in the first form, and a prefixed one in the
        # second.
        live = objects.members_of(owner) | objects.members_of(owner, with_tensors=True)
        lacks_member = False
        flag_types = SCALARS if self._rebuilds_caches else {bool}
        flags = {key for key, member in saved.items() if type(member) in flag_types and key != "training"}
        for key in sorted(saved, key=flags.__contains__):
            if lacks_member and key in flags and live.get(key) is not saved[key]:
                self.lost.append(join(path, key))
                continue
            try:
                if tag_of(saved[key]) == "removed":
                    objects.remove(owner, key)
                    continue
                # The prefix marks a module's parameter or buffer. It shares the weight's memory again.
                if tag_of(saved[key]) == "weight" and key.startswith(objects.TENSOR):
                    getattr(owner, key.removeprefix(objects.TENSOR)).data = self.decode(saved[key], None)
                    continue
                value = self.attribute(
                    join(path, key), saved[key], live.get(key), in_place=key not in replaced
                )
                if key not in live or value is not live[key]:
                    objects.assign(owner, key, value)
            except DECODING_ERRORS as error:
                self.report(error, join(path, key))
                # The restarted script's own value can stand in, unless it may be a cache of another size.
                if live.get(key) is None or self._rebuilds_caches:
                    lacks_member = True

    def report(self, error: Exception, path: str) -> None:
        """Name the value at ``path`` as lost, or the item inside it that ``error`` names."""
        self.lost.append(error.args[0] if isinstance(error, Unrestorable) else path)

    def load_declared(self, path: str, declaration: objects.Declaration, saved: Any) -> None:
        try:
            live = declaration.save()
        except Exception:  # noqa: BLE001  # an object may have no state until it has loaded one
            live = None
        try:
            declaration.load(self.declared(path, saved, live))
        except Exception as error:  # the script itself may never call it
            if is_unrelated_to_value(error):
                raise
            self.lost.append(f"{path} (loading its state raised {error!r:.200})")

    def decode(self, saved: Any, live: Any) -> Any:
        if isinstance(saved, torch.Tensor):
            return self._tensor(saved, live, "cpu")
        if isinstance(saved, np.ndarray):
            fits = type(live) is np.ndarray and (live.shape, live.dtype) == (saved.shape, saved.dtype)
            if self._in_place and fits and live.flags.writeable:
                live[...] = saved
                return live
            return saved.copy()
        if tag_of(saved) == logs.TAG:
            saved = logs.unpack(saved)
        if tag_of(saved) == "rng" and self._is_declared:
            live = None  # ``load_state_dict`` may compare it with its own
        if tag_of(saved) == "rng" and not self._in_place and id(live) in self._shared:
            live = None  # training has replaced it only here, and the other attributes keep it
        value = super().decode(saved, live)
        # ``decode_instance`` has already chosen between ``live`` and another object for these tags.
        if tag_of(saved) in ("reference", "same", "object", "omitted", "container", "unchanged"):
            return value
        if self._is_declared and type(value) is FROZEN_DICT:
            value = FROZEN_DICT({key: item for key, item in value.items() if item is not _DROPPED})
        elif self._is_declared and isinstance(value, dict):
            for key in [key for key, item in value.items() if item is _DROPPED]:
                del value[key]
        if (
            self._in_place
            and type(live) is type(value)
            and self._graph.path_of(live) is None
            and live is not value
        ):
            return objects.refilled(live, value)
        return copy.copy(value) if value is saved else value

    def decode_item(self, key: Any, saved: Any, live: Any) -> Any:
        self._path.append(str(key))
        try:
            return self.decode(saved, live)
        except Unrestorable as error:
            if not self._is_declared:
                raise
            self.lost.append(error.args[0])
            return _DROPPED if isinstance(key, str) else None
        finally:
            self._path.pop()

    def decode_instance(self, tag: str, saved: dict[str, Any], live: Any) -> Any:
        if tag == "numbers":
            return saved["items"].tolist()
        if tag == "tensor" and (is_dtensor(saved["data"]) or is_dtensor(live) or not saved["is_sharded"]):
            tensor = self._tensor(saved["data"], live, saved["device"])
            return tensor.requires_grad_() if saved["is_trained"] else tensor
        if tag in ("reference", "address") and (found := self._graph.object_at(saved["path"])) is not None:
            return found if tag == "reference" else id(found)
        if tag == "weight" and (found := self._graph.object_at(saved["path"])) is not None:
            is_shared = (
                isinstance(live, torch.Tensor) and is_dense(live) and _memory_of(live) == _memory_of(found)
            )
            return live if is_shared else found.detach()
        if tag == "same" and saved["number"] in self._objects:
            return self._objects[saved["number"]]
        if tag == "enum member" and issubclass(kind := self._class(saved, live) or object, enum.Enum):
            return member_of(kind, saved["name"], self.decode(saved["value"], None))
        if tag == "object":
            return self._object(saved, live)
        if tag == "function" and (function := transforms.script_function(saved["name"])):
            return function
        if tag == "omitted" and saved["name"] and saved == omitted(live):
            return live
        # Only ``migration`` writes the tags ``container`` and ``unchanged``.
        if tag == "container":
            return self._container_like(live, saved["plain"])
        if tag == "unchanged" and type(live).__name__ == saved["class"]:
            return live
        raise Unrestorable(".".join(self._path))

    def _container_like(self, live: Any, saved: Any) -> Any:
        """Decode a container with the class of ``live``.

        Release 13b36b59 did not store the class of a container.
        """
        value = self.decode(saved, live)
        if type(live) is type(value) or not isinstance(live, type(value)):
            return value
        if isinstance(live, tuple):
            return tuple.__new__(type(live), value) if hasattr(live, "_fields") else type(live)(value)
        return objects.refilled(live if self._in_place else copy.copy(live), value)

    def _class(self, saved: dict[str, Any], live: Any) -> type | None:
        if saved["class"] in (objects.class_name(type(live)), None):
            return type(live)
        return self._graph.classes.get(saved["class"]) or objects.loaded_class(saved["class"])

    def _object(self, saved: dict[str, Any], live: Any) -> Any:
        """Restore an object that training had created, into ``live`` if possible, or else into a new one."""
        path = ".".join(self._path)
        target = self._choose_target(path, saved, live)
        self._objects[saved["number"]] = target
        reported = len(self.lost)
        self.load_members(path, target, saved["members"], replaced=set())
        if target is not live and len(self.lost) > reported:  # the script could not use half of an object
            del self._objects[saved["number"]], self.lost[reported:]
            raise Unrestorable(path)
        if "declared" in saved and (declaration := objects.declaration_of(target)):
            self.load_declared(path, declaration, saved["declared"])
        return target

    def _choose_target(self, path: str, saved: dict[str, Any], live: Any) -> Any:
        """Return the instance that gets the saved members. A container has its items already."""
        kind = self._class(saved, live)
        items = None
        if "items" in saved:  # a read-only container gets its items when it is created
            live_items: Any = live if isinstance(live, objects.CONTAINERS) else ()
            live_items = dict(live_items) if isinstance(live_items, DICTIONARIES) else list(live_items)
            items = self.decode(saved["items"], live_items)
        # An object from the start of training may still be in use under another name.
        can_reuse_live = self._graph.path_of(live) is None and not any(
            live is known for known in self._objects.values()
        )
        # Only the record of a dataset's transform has ``children``, the names of its submodules.
        is_transform = "children" in saved
        if is_transform and isinstance(live, nn.Module):
            can_reuse_live &= list(internals.children_of(live)) == saved["children"]
        if type(live) is kind and can_reuse_live and not isinstance(live, objects.IMMUTABLE_CONTAINERS):
            return live if items is None else objects.refilled(live, items)
        if kind is not None and _can_create(kind):
            return _create(kind, items)
        if kind is not None and is_transform and transforms.can_create(kind, self._graph):
            return transforms.create(kind, saved["children"])
        # No new instance can be created, so ``live`` is overwritten even though it may be in use.
        if type(live) is kind and not self._graph.is_excluded(live):
            return live
        raise Unrestorable(path)

    def _tensor(self, saved: torch.Tensor, live: Any, device: str) -> torch.Tensor:
        fits = isinstance(live, torch.Tensor) and (live.shape, live.dtype) == (saved.shape, saved.dtype)
        if fits and is_dtensor(live) and not is_dtensor(saved):
            from torch.distributed.tensor import distribute_tensor

            saved = distribute_tensor(saved, live.device_mesh, live.placements)
        if fits and held_tensors.is_loaded(live, saved):
            return live
        # A small tensor in a container may be a shared constant, such as an initial best score.
        is_own = fits and (len(self._path) == 1 or live.numel() > SMALL_NUMEL or live.requires_grad)
        if (
            self._in_place
            and is_own
            and is_dense(live)
            and not live.is_inference()
            and 0 not in live.stride()
        ):
            live.detach().copy_(saved)
            return live
        return saved.to(live.device if fits and live.device.type == device else device, copy=True)


def _memory_of(tensor: torch.Tensor) -> object:
    """Return a key that is equal for identical views. That of a sharded or empty tensor equals no other."""
    if is_dtensor(tensor) or not tensor.numel():
        return object()
    return tensor.data_ptr(), tensor.device, tensor.dtype, tensor.shape, tensor.stride()


def _can_create(kind: type) -> bool:
    """Return whether an instance consists of nothing but its attributes and items."""
    if issubclass(kind, objects.CONTAINERS) or kind in objects.NAMESPACES:
        return True
    bases = {base for base in kind.__mro__ if objects.library_of(base) not in (None, "abc", "typing")}
    return not issubclass(kind, nn.Module) and bases <= {object}


def _create(kind: Any, items: Any) -> Any:
    """Create an instance. The constructor is skipped, because its effects are among the saved attributes."""
    base: Any = next((base for base in objects.CONTAINER_BASES if issubclass(kind, base)), None)
    if base is None:
        return SimpleNamespace() if kind is SimpleNamespace else object.__new__(kind)
    if base in objects.IMMUTABLE_CONTAINERS:
        return base.__new__(kind, items)
    return objects.refilled(base.__new__(kind), items)


def encoded(value: Any) -> Any:
    """Encode a value that refers to none of the script's objects."""
    return ObjectEncoder(ObjectGraph({})).encode(value)


def decoded(saved: Any, live: Any = None, lost: list[str] | None = None, name: str = "") -> Any:
    """Undo ``encoded``. The paths of values that cannot be restored are added to ``lost``, after ``name``."""
    decoder = ObjectDecoder(ObjectGraph({}))
    decoder.lost = [] if lost is None else lost
    return decoder.declared(name, saved, live)
