"""The steps with which ``Attributes.apply`` puts saved state into the objects of a restarted script.

``load_members`` assigns the saved *members* (attributes) to the object at each path, such as ``model.head``.
``load_declared`` then calls an object's own ``load_state_dict``. Both add the paths of what they cannot
restore to ``decoder.lost``.

The two steps conflict in a timer::

    def state_dict(self):
        return {"seconds": self.earlier + time.monotonic() - self.began}

    def load_state_dict(self, state):
        self.earlier = state["seconds"]

Training has set ``began``, so ``load_members`` restores a reading of the old process's clock, and the timer
reports a wrong time. So ``apply`` first copies the new process's ``clock_readings``. If an object then
reports another state than it has just loaded, ``put_back_clock_readings`` returns ``began`` to the new value.
A member that ``state_dict()`` does not compute with, such as a count of laps, stays restored.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection
from datetime import datetime
from typing import Any

from torch import nn

from procguard.adapters.torch import internals
from procguard.adapters.torch.state import objects, rng
from procguard.adapters.torch.state.graph import ObjectGraph, join
from procguard.adapters.torch.state.object_values import (
    DECODING_ERRORS,
    ObjectDecoder,
)
from procguard.adapters.torch.state.values import DICTIONARIES, SCALARS, tag_of

ROOTS = ""
"""The path of the owner of the roots."""
_UNUSABLE = object()


def load_members(
    decoder: ObjectDecoder,
    graph: ObjectGraph,
    owner_at: Callable[[str], Any],
    members_by_path: dict[str, dict[str, Any]],
    replaced: dict[str, list[str]],
) -> None:
    """Assign the saved members. Containers and tensors are overwritten in place, unless ``replaced``."""
    aliases = []
    for path, members in members_by_path.items():
        owner = owner_at(path)
        reported = len(decoder.lost)
        aliases += [(path, key, member) for key, member in members.items() if tag_of(member) == "alias"]
        saved = {key: member for key, member in members.items() if tag_of(member) != "alias"}
        if path == ROOTS or (isinstance(owner, objects.CONTAINERS) and path not in graph.nodes):
            _load_items(decoder, path, owner, saved)
        elif owner is None:
            decoder.lost.append(path)
        else:
            decoder.load_members(path, owner, saved, set(replaced.get(path, ())))
        if path in graph.nodes and graph.nodes[path].is_library_data:
            del decoder.lost[reported:]  # a library's dataset loses only caches and open files
    # After ``self.best = self.current``, ``best`` is an *alias*. It comes last, because loading may replace
    # the object in ``current``.
    for path, key, alias in aliases:
        try:
            value = get_member(owner_at(alias["owner"]), alias["key"])
            value = value.as_strided(*alias["view"]) if "view" in alias else value
            owner = owner_at(path)
            if get_member(owner, key, None) is not value:
                objects.assign(owner, key, value)
        except DECODING_ERRORS:
            decoder.lost.append(join(path, key))


def move_submodules(graph: ObjectGraph, members_by_path: dict[str, dict[str, Any]]) -> None:
    """Give each module the submodules that training has moved there, as in a swap of two layers."""
    moves = [
        (internals.children_of(owner), key, graph.object_at(member["path"]))
        for path, members in members_by_path.items()
        if isinstance(owner := graph.object_at(path), nn.Module)
        for key, member in members.items()
        if tag_of(member) == "reference" and key in internals.children_of(owner)
    ]
    # The graph holds weak references, so all were looked up before any loses its place.
    for children, key, module in moves:
        if isinstance(module, nn.Module):
            children[key] = module


def _load_items(decoder: ObjectDecoder, path: str, container: Any, saved: dict[str, Any]) -> None:
    """Restore the items of a container, or the roots.

    The roots are computed, so only their contents can be restored.
    """
    live = _items_of(container)
    keys = {str(key): key for key in live}
    for name, encoded in saved.items():
        key = keys.get(name, name)
        try:
            if tag_of(encoded) == "removed" and key not in live:
                continue
            value = decoder.attribute(join(path, name), encoded, live.get(key), in_place=True)
            if value is not live.get(key):
                if path == ROOTS:
                    raise LookupError(name)
                container[key] = value
        except DECODING_ERRORS as error:
            decoder.report(error, join(path, name))


def load_declared(decoder: ObjectDecoder, path: str, owner: Any, saved: Any) -> None:
    declaration = objects.declaration_of(owner)
    if declaration is None or tag_of(saved) == "omitted":
        decoder.lost.append(f"{path}.state_dict()")
        return
    before = objects.members_of(owner)
    decoder.load_declared(path, declaration, saved)
    for key, value in objects.members_of(owner).items():
        if value is not before.get(key):  # the object has restored it, whatever discovery could not
            prefix = f"{join(path, key)}."
            decoder.lost = [lost_path for lost_path in decoder.lost if not f"{lost_path}.".startswith(prefix)]


def has_only_scalars(saved: Any) -> bool:
    """Return whether a saved state has only scalars.

    Reading a state with tensors may be slow, or a collective that not all ranks would reach.
    """
    return all(type(leaf) in SCALARS for leaf in internals.tree_leaves(saved))


def clock_readings(owner: Any, keys: Collection[str]) -> dict[str, Any]:
    """Return copies of the members that could hold readings of a clock."""
    found = {}
    for key, value in objects.members_of(owner).items():
        items = _items_of(value).values() if type(value) in (dict, list) else [value]
        if key in keys and all(item is None or type(item) in (int, float, datetime) for item in items):
            found[key] = copy.copy(value)
    return found


def put_back_clock_readings(owner: Any, readings: dict[str, Any]) -> None:
    """Undo the restore of those ``readings`` with which the owner's ``state_dict()`` computes."""
    declaration = objects.declaration_of(owner)
    if declaration is None or _raises(declaration.save):
        return
    for key, restored in objects.members_of(owner).items():
        if key in readings:
            # If ``state_dict()`` computes with this member, an unusable value makes it raise.
            objects.assign(owner, key, _UNUSABLE)
            is_input = _raises(declaration.save)
            objects.assign(owner, key, readings[key] if is_input else restored)


def _raises(save: Callable[[], Any]) -> bool:
    try:
        with rng.preserved():
            save()
    except Exception:  # noqa: BLE001  # any error shows that it has computed with an unusable value
        return True
    return False


def follow(value: Any, path: str) -> Any:
    """Return what a dotted path leads to from ``value``, or None. A key may itself contain dots."""
    if not path:
        return value
    for key, item in _items_of(value).items():
        is_on_path = path == str(key) or path.startswith(f"{key}.")
        if is_on_path and (found := follow(item, path[len(str(key)) + 1 :])) is not None:
            return found
    return None


def _items_of(value: Any) -> dict[Any, Any]:
    if isinstance(value, objects.CONTAINERS):
        return dict(value) if isinstance(value, DICTIONARIES) else dict(enumerate(value))
    return objects.members_of(value)


def get_member(owner: Any, key: str, *default: Any) -> Any:
    return (objects.members_of(owner, with_tensors=True) | _items_of(owner)).pop(key, *default)
