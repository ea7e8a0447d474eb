"""Plain values in ``Checkpointer(state=...)``. They are restored in place, because the script holds them.

Take ``state={"stats": stats}``. ``Variables.load`` refills that dictionary, and treats a tensor in it
according to what training has done:

| Training | Resume |
|---|---|
| ``stats["sum"] += loss`` | ``FirstTensors`` overwrites the live tensor, which the script may hold too |
| ``stats["best"] = loss.detach()`` | ``_merge_into`` replaces the live tensor |
| ``stats["w"] = model.weight.detach()`` | ``restore_ties`` makes it share the weight's memory again |
"""

from __future__ import annotations

import dataclasses
import logging
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any

import torch

from procguard.adapters.torch.state import objects, rng
from procguard.adapters.torch.state.graph import ObjectGraph
from procguard.adapters.torch.state.object_values import ObjectDecoder, ObjectEncoder
from procguard.adapters.torch.state.script.shared_tensors import FirstTensors, find_ties, restore_ties
from procguard.adapters.torch.state.values import FROZEN_DICT, MAPPINGS, SCALARS, item_of
from procguard.system.logs import once_per_console

_MUTABLE = (dict, list, set, deque)
_NAMES_KEY = "__procguard_initial_names__"
"""The keys that the script began with. A live key that the saved content lacks was deleted by training if
it is among these. Otherwise, the user has added it to the script between two launches."""
_TIES_KEY = "__procguard_ties__"
"""The tensors that share the memory of a weight, and must do so again after a resume."""
_UNREPLACED_KEY = "__procguard_unreplaced__"
"""The tensors that training has at most changed in place. They are restored in place too."""

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


def has_state_dict(value: Any) -> bool:
    owner = type(value) if isinstance(value, dict) else value  # a dictionary may offer its keys as attributes
    return hasattr(owner, "state_dict") and hasattr(owner, "load_state_dict")


def is_plain(value: Any) -> bool:
    """Return whether ``value`` is a mutable container, a namespace or an RNG, without ``state_dict``."""
    is_supported = isinstance(value, _MUTABLE) or _is_namespace(value) or rng.is_generator(value)
    return is_supported and not has_state_dict(value)


def generators_in(values: Iterable[Any]) -> list[Any]:
    found: list[Any] = []
    for value in filter(is_plain, values):
        content = _content_of(value)
        items = content.values() if isinstance(content, dict) else [content]
        found += filter(rng.is_generator, items)
    return found


def scalars_in(values: Iterable[Any]) -> list[dict[str, Any]]:
    """Return the numbers, flags and strings of each dictionary and namespace, for ``assign_scalars``.

    ``epochs.top`` records them when an epoch begins, so that a resume can repeat that epoch's first lines.
    """
    return [
        {key: item for key, item in content.items() if type(key) is str and type(item) in SCALARS}
        for content in _dictionaries_in(values)
    ]


def assign_scalars(values: Iterable[Any], scalars: list[dict[str, Any]]) -> None:
    for content, saved in zip(_dictionaries_in(values), scalars, strict=False):
        content.update({key: item for key, item in saved.items() if key in content})


def _dictionaries_in(values: Iterable[Any]) -> list[dict[Any, Any]]:
    return [content for content in map(_content_of, filter(is_plain, values)) if isinstance(content, dict)]


class Variables:
    """Saves one plain entry of ``state``, and restores it in place.

    ``others`` are saved elsewhere, so a value that refers to one of them keeps only the reference.
    """

    def __init__(self, name: str, value: Any, others: Sequence[Any]) -> None:
        self._name = f"state[{name!r}]"
        self._content = _content_of(value)
        self._graph = ObjectGraph({}, excluded=[other for other in others if not is_plain(other)])
        keys = self._content if isinstance(self._content, dict) else ()
        self._initial_names = [key for key in keys if isinstance(key, str)]
        self._others = others
        self._first_tensors = FirstTensors(self._content)
        self._has_warned = False

    def _modules(self) -> dict[str, torch.nn.Module]:
        values = {f"other {index}": other for index, other in enumerate(self._others)}
        if isinstance(self._content, dict):
            values |= {f"own {key}": value for key, value in self._content.items() if type(key) is str}
        return {name: value for name, value in values.items() if isinstance(value, torch.nn.Module)}

    def save(self) -> dict[str, Any]:
        content = dict(self._content) if isinstance(self._content, dict) else self._content
        record = {"content": ObjectEncoder(self._graph).encode(content), _NAMES_KEY: self._initial_names}
        if ties := find_ties(content, self._modules()):
            record[_TIES_KEY] = ties
        if unreplaced := self._first_tensors.unreplaced():
            record[_UNREPLACED_KEY] = list(unreplaced)
        return record

    def load(self, record: Any) -> None:
        if not (isinstance(record, dict) and _NAMES_KEY in record):  # an earlier script's ``state_dict()``
            record = {"content": record, _NAMES_KEY: []}
        live = self._content
        decoder = ObjectDecoder(self._graph)
        # Decode as for ``load_state_dict``: into new containers, without the items that cannot be restored.
        saved = decoder.declared(self._name, record["content"], live)
        if restored := self._first_tensors.restore(saved, set(record.get(_UNREPLACED_KEY, ()))):
            saved = _substituted(saved, restored)
        if isinstance(live, dict) and isinstance(saved, dict):
            added_by_edit = set(self._initial_names) - set(record[_NAMES_KEY])
            saved |= {key: live[key] for key in live if key in added_by_edit and key not in saved}
        # A value that could not be decoded is missing from ``saved``, which must not look like a deletion.
        merged = _merge_into(live, saved, keeps_missing=bool(decoder.lost))
        if merged is not live:  # the script would never see a replacement
            decoder.lost.append(self._name)
        if ties := record.get(_TIES_KEY):
            restore_ties(live, self._modules(), ties)
        if decoder.lost and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "These values cannot be restored: %s. If training depends on them, keep them in an object "
                "that has state_dict() and load_state_dict()",
                ", ".join(decoder.lost),
            )


def _is_namespace(value: Any) -> bool:
    is_record = dataclasses.is_dataclass(type(value)) and hasattr(value, "__dict__")
    return is_record or isinstance(value, objects.NAMESPACES)


def _content_of(value: Any) -> Any:
    return vars(value) if _is_namespace(value) else value


def _substituted(value: Any, by_id: dict[int, torch.Tensor]) -> Any:
    """Replace some tensors in a decoded value."""
    if type(value) in MAPPINGS:
        return objects.refilled(value, {key: _substituted(item, by_id) for key, item in value.items()})
    if type(value) is FROZEN_DICT:
        return FROZEN_DICT(_substituted(dict(value), by_id))
    if type(value) in (list, tuple):
        return type(value)(_substituted(item, by_id) for item in value)
    return by_id.get(id(value), value)


def _merge_into(live: Any, saved: Any, *, keeps_missing: bool) -> Any:
    """Return ``live`` with the contents of ``saved`` if that is safe, and otherwise ``saved``."""
    if live is saved:
        return live
    if rng.is_generator(saved):
        return rng.restored(rng.state_of(saved), live)
    if isinstance(live, torch.Tensor) and isinstance(saved, torch.Tensor):
        # A trained tensor is overwritten, because an optimizer holds it. Any other is replaced, because it
        # may be a view of the data or of the weights.
        if not (live.requires_grad and live.is_leaf and live.shape == saved.shape):
            return saved
        live.detach().copy_(saved.detach())
        return live
    if type(live) is type(saved) is FROZEN_DICT:
        return FROZEN_DICT(_merge_into(dict(live), dict(saved), keeps_missing=keeps_missing))
    if isinstance(live, dict) and isinstance(saved, dict):
        items = {
            key: _merge_into(live.get(key), item, keeps_missing=keeps_missing) for key, item in saved.items()
        }
        return objects.refilled(live, {**live, **items} if keeps_missing else items)
    if type(live) is type(saved) and type(live) in (list, tuple):
        # After ``[[]] * n``, all live items are the same list. So containers are replaced, not refilled.
        saved = type(saved)(
            item
            if isinstance(item, _MUTABLE)
            else _merge_into(item_of(live, index), item, keeps_missing=False)
            for index, item in enumerate(saved)
        )
    return objects.refilled(live, saved) if type(live) is type(saved) and type(live) in _MUTABLE else saved
