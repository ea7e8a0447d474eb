"""Undoes what ``load_state_dict`` has done to the attributes of a stream, wholly or in part.

A *stream* is an ``IterableDataset``. In a resume, ``StreamReader`` tries the stream's saved state. If that
yields the wrong samples, ``Start`` undoes the whole attempt. Otherwise, ``remove_traces_of_load`` keeps the
loaded position from affecting later epochs.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from contextlib import suppress
from copy import deepcopy
from typing import Any

from procguard.adapters.torch.state import objects, rng
from procguard.adapters.torch.state.attributes import Attributes
from procguard.adapters.torch.state.data import stream_variables
from procguard.adapters.torch.state.graph import Node, ObjectGraph
from procguard.adapters.torch.state.values import SCALARS

ITEMS_MAX = 16
LITERAL_CHARS_MAX = 200
Description = dict[str, dict[str, str]]
"""Each object's members as Python literals. A value that is too complex for one is an empty string."""


class Start:
    """A stream as it was before its iteration began."""

    def __init__(self, attributes: Attributes) -> None:
        self._attributes = attributes
        self._rng = rng.generator_state()
        self._record = attributes.capture(lambda node, *_: node.is_data, declared=False)
        self._members = [(owner, objects.members_of(owner)) for _, owner in _owners(attributes.graph)]
        self._undo = stream_variables.backup(owner for owner, _ in self._members)
        self._dataset = attributes.graph.object_at("dataset")
        self._declared = None
        with suppress(Exception), rng.preserved():
            if objects.has_state_dict(self._dataset):
                self._declared = deepcopy(self._dataset.state_dict())

    def restore(self) -> None:
        with suppress(Exception):
            if self._declared is not None:  # for the state that no attribute holds
                self._dataset.load_state_dict(deepcopy(self._declared))
        self._restore_members()
        self._attributes.apply(self._record, marks=False)
        rng.restore_generators(self._rng, 0)

    def _restore_members(self) -> None:
        for owner, members in self._members:
            for key in objects.members_of(owner).keys() - members.keys():
                objects.remove(owner, key)
            for key, value in members.items():
                objects.assign(owner, key, value)
        for undo in self._undo:
            undo()


def describe(graph: ObjectGraph) -> Description:
    """Return the members of each object in the stream that has a ``state_dict``."""
    return {
        node.path: {key: _literal(node, value) for key, value in objects.members_of(owner).items()}
        for node, owner in _owners(graph)
        if objects.has_state_dict(owner)
    }


def remove_traces_of_load(graph: ObjectGraph, before: Description, original: Description) -> None:
    """Give the members that have changed since ``before`` the values that they had without a resume.

    Many streams, including Hugging Face's, keep the loaded position, and would begin each later pass there.

    ``before`` describes the stream just before ``load_state_dict``. ``original`` describes it in the saved
    job, after the same batch as now.
    """
    for path, members in describe(graph).items():
        owner = graph.object_at(path)
        wanted = original[path]
        for key, literal in members.items():
            if literal in (before[path].get(key), wanted.get(key)):
                continue
            if key not in wanted:
                objects.remove(owner, key)
            elif wanted[key]:
                objects.assign(owner, key, ast.literal_eval(wanted[key]))


def _owners(graph: ObjectGraph) -> Iterator[tuple[Node, Any]]:
    for node in graph.nodes.values():
        if node.is_data and (owner := node.get()) is not None:
            yield node, owner


def _literal(node: Node, value: Any) -> str:
    items = [value]
    if type(value) in (list, tuple, dict) and len(value) <= ITEMS_MAX and not node.ignores(value):
        items = [*value, *(value.values() if type(value) is dict else ())]
    text = repr(value) if all(type(item) in SCALARS for item in items) else ""
    return text if len(text) <= LITERAL_CHARS_MAX else ""
