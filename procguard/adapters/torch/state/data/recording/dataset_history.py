"""Keeps what training has changed in a dataset that outlives its loaders.

Take a script that creates ``DataLoader(dataset)`` in each epoch, and sets ``dataset.mosaic = False`` in epoch
1 only. A tracker saves only the changes since its loader was created, so a resume in epoch 2 would lack that
one. The front ends therefore pass each new loader to ``before_tracking``, and save the result. After a
restart, that call returns the dataset to the saved state before the tracker first examines it.
"""

from __future__ import annotations

import logging
import os
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any

from procguard.adapters.torch import internals
from procguard.adapters.torch.state import objects
from procguard.adapters.torch.state.attribute_loading import ROOTS
from procguard.adapters.torch.state.attributes import Attributes, AttributesRecord, content_of
from procguard.adapters.torch.state.data.layers import loaders_in
from procguard.adapters.torch.state.data.records import DatasetChanges
from procguard.adapters.torch.state.graph import ObjectGraph, join
from procguard.adapters.torch.state.object_values import REMOVED, ObjectEncoder, has_omission, omitted
from procguard.adapters.torch.state.signatures import TooLarge, signature
from procguard.containment.error_log import skipping_unusual_values

_log = logging.getLogger(__name__)
_ROOT = "dataset"


class DatasetHistory:
    """Watches each dataset from its first loader on, without keeping it alive."""

    def __init__(self) -> None:
        self._by_id: dict[int, Attributes] = {}

    def before_tracking(self, sources: Sequence[Any], saved: DatasetChanges) -> DatasetChanges:
        """Restore ``saved`` in the datasets of new loaders, and return their changes so far."""
        self._by_id = {
            key: known for key, known in self._by_id.items() if known.graph.object_at(_ROOT) is not None
        }
        changes: DatasetChanges = {}
        for name, dataset in _datasets_in(sources):
            if id(dataset) not in self._by_id:
                self._by_id[id(dataset)] = _watch(dataset)
            attributes = self._by_id[id(dataset)]
            if name in saved:
                _restore(attributes, saved[name])
            if (record := _changes_in(attributes))["members"]:
                changes[name] = record
        return changes


def _datasets_in(sources: Sequence[Any]) -> Iterator[tuple[str, Any]]:
    """Also yield the inner datasets, because a script may wrap one in a new ``Subset`` for each loader."""
    loaders = enumerate(loaders_in(sources))
    roots = {f"dataset {index}": getattr(loader, "dataset", None) for index, loader in loaders}
    for path, node in ObjectGraph(roots, data=roots, follows_libraries=True).nodes.items():
        found = node.get()
        if (path in roots or objects.is_dataset(found)) and isinstance(node.get, weakref.ref):
            yield path, found


def _watch(dataset: Any) -> Attributes:
    get = weakref.ref(dataset)
    return Attributes(lambda: {_ROOT: get()}, data=[_ROOT], is_loader=True)


def _changes_in(attributes: Attributes) -> AttributesRecord:
    attributes.find_changes()
    record = attributes.capture(lambda node, value, has_changed: has_changed, declared=False)
    record["members"].pop(ROOTS, None)
    for path, members in record["members"].items():
        for key, encoded in members.items():
            if not has_omission(encoded):
                members[key] = _by_value(attributes.graph, path, key)
    return record


def _restore(attributes: Attributes, saved: AttributesRecord) -> None:
    graph = attributes.graph
    needed = {
        path: {
            key: encoded for key, encoded in members.items() if _needs_restoring(graph, path, key, encoded)
        }
        for path, members in saved["members"].items()
        if path in graph.nodes
    }
    attributes.apply({**saved, "members": needed})
    attributes.mark_as_changed(saved)


def _needs_restoring(graph: ObjectGraph, path: str, key: str, saved: Any) -> bool:
    own = _by_value(graph, path, key)
    # The script may stage each epoch's files in a directory that differs in each process.
    saved_files = _files_in(saved)
    missing = [file for file in saved_files if not os.path.exists(file)]
    replacements = [file for file in _files_in(own) if file not in saved_files and os.path.exists(file)]
    if missing and replacements:
        _log.warning(
            "Before the restart, %s named %r, which does not exist here. It keeps the script's %r.",
            join(path, key),
            missing[0],
            replacements[0],
        )
        return False
    # The script may refer to a value that it has set again, so an equal one stays too.
    return has_omission(saved) or content_of(saved) != content_of(own)


def _files_in(encoded: Any) -> list[str]:
    """Also return their directories, because the script may not have written a file yet."""
    # A word without a separator, such as ``train``, may name a directory by chance.
    files = [leaf for leaf in internals.tree_leaves(encoded) if type(leaf) is str and os.sep in leaf]
    return [*files, *map(os.path.dirname, files)]


def _by_value(graph: ObjectGraph, path: str, key: str) -> Any:
    members = objects.members_of(graph.object_at(path), with_tensors=graph.nodes[path].with_tensors)
    if key not in members:
        return REMOVED
    siblings = {join(path, other): value for other, value in members.items() if other != key}
    with skipping_unusual_values(), suppress(TooLarge):
        return _ValueEncoder(graph.classes, siblings).encode(members[key])
    return omitted(members[key])


class _ValueEncoder(ObjectEncoder):
    """Encodes a member without the paths that its objects had when the dataset was first seen.

    A restarted script may have assigned a new transform before it creates its first loader. That transform
    then has the path of the original, which a further restart would get instead. An inner dataset is too
    large to copy, so it is named by its path from the member's ``siblings``.
    """

    def __init__(self, classes: dict[str, type], siblings: dict[str, Any]) -> None:
        without_paths = ObjectGraph({})
        without_paths.classes = classes
        super().__init__(without_paths, copies=True)
        self.is_in_dataset = True
        self._siblings = siblings

    @cached_property
    def _sibling_graph(self) -> ObjectGraph:
        return ObjectGraph(self._siblings, data=self._siblings)

    def encode_instance(self, value: Any, convert: Callable[[Any], Any]) -> Any:
        if objects.is_dataset(value):
            graph = self._sibling_graph
            return ObjectEncoder(graph).encode(value) if graph.path_of(value) else omitted(value)
        signature(objects.members_of(value), self._graph, is_data=True)  # raises if it holds samples
        return super().encode_instance(value, convert)
