"""Undoes what ``load_state_dict`` has done to the attributes of a stream, wholly or in part.

A *stream* is an ``IterableDataset``. In a resume, ``StreamReader`` tries the stream's saved state. If that
yields the wrong samples, ``StreamBackup`` undoes the whole attempt. Otherwise, ``remove_traces_of_load``
keeps the loaded position from affecting later epochs.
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


class StreamBackup:
    """A stream as it was before its iteration began.

    ``restore`` has four steps, and each corrects or completes those before it:

    1. ``load_state_dict`` resets the state that no attribute holds, but may itself set attributes.
    2. Each attribute is bound to its old object again, even one that cannot be copied, such as a file.
    3. The script's globals, closures and containers get their old contents.
    4. The copied values undo other changes in place, as in a tensor or in the RNG of a library's object.
    """

    def __init__(self, attributes: Attributes) -> None:
        self._attributes = attributes
        self._rng = rng.generator_state()
        self._copied_values = attributes.capture(lambda node, *_: node.is_data, declared=False)
        self._bindings = [(owner, objects.members_of(owner)) for _, owner in _owners(attributes.graph)]
        self._undo_variables = stream_variables.backup(owner for owner, _ in self._bindings)
        self._dataset = attributes.graph.object_at("dataset")
        self._state_dict = None
        with suppress(Exception), rng.preserved():
            if objects.has_state_dict(self._dataset):
                self._state_dict = deepcopy(self._dataset.state_dict())

    def restore(self) -> None:
        with suppress(Exception):
            if self._state_dict is not None:
                self._dataset.load_state_dict(deepcopy(self._state_dict))
        self._restore_bindings()
        for undo in self._undo_variables:
            undo()
        self._attributes.apply(self._copied_values, marks=False)  # not a change that snapshots must save
        rng.restore_generators(self._rng, step=0)

    def _restore_bindings(self) -> None:
        for owner, members in self._bindings:
            for key in objects.members_of(owner).keys() - members.keys():
                objects.remove(owner, key)
            for key, value in members.items():
                objects.assign(owner, key, value)


def describe(graph: ObjectGraph) -> Description:
    """Return the members of each object in the stream that has a ``state_dict``."""
    return {
        node.path: {key: _literal(node, value) for key, value in objects.members_of(owner).items()}
        for node, owner in _owners(graph)
        if objects.has_state_dict(owner)
    }


def remove_traces_of_load(graph: ObjectGraph, before_load: Description, in_saved_job: Description) -> None:
    """Give the members that have changed since ``before_load`` the values that they had without a resume.

    Many streams, including Hugging Face's, keep the loaded position, and would begin each later pass there.
    Suppose that ``self.start`` was 0 in ``before_load``, and ``load_state_dict`` has made it 512. After the
    same batch as now, it was 0 ``in_saved_job``, so it is reset. A running ``self.position`` is 544 both now
    and in the saved job, and stays.
    """
    for path, members in describe(graph).items():
        owner = graph.object_at(path)
        wanted = in_saved_job[path]
        for key, literal in members.items():
            if literal in (before_load[path].get(key), wanted.get(key)):
                continue
            if key not in wanted:
                objects.remove(owner, key)
            elif wanted[key]:
                objects.assign(owner, key, _value_of(wanted[key]))


def _owners(graph: ObjectGraph) -> Iterator[tuple[Node, Any]]:
    """Yield the objects of the dataset and the collate function, without the loader's samplers."""
    for node in graph.nodes.values():
        if node.is_data and (owner := node.get()) is not None:
            yield node, owner


def _literal(node: Node, value: Any) -> str:
    items = [value]
    if type(value) in (list, tuple, dict) and len(value) <= ITEMS_MAX and not node.ignores(value):
        items = [*value, *(value.values() if type(value) is dict else ())]
    text = repr(value) if all(type(item) in SCALARS for item in items) else ""
    return text if len(text) <= LITERAL_CHARS_MAX else ""


def _value_of(literal: str) -> Any:
    """Undo ``_literal``."""
    return ast.literal_eval(_NonfiniteFloats().visit(ast.parse(literal, mode="eval")))


class _NonfiniteFloats(ast.NodeTransformer):
    """Turns ``inf`` and ``nan`` into constants, because ``literal_eval`` rejects them as names."""

    def visit_Name(self, node: ast.Name) -> ast.AST:
        return ast.Constant(float(node.id)) if node.id in ("inf", "nan") else node
