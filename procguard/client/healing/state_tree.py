"""Traversal of nested state dicts.

Values are identified by dotted paths: the path of ``state["model"]["bias"]`` is ``".model.bias."``.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Collection
from typing import Any

from procguard.client.healing.stream import DEPTH_MAX


def transform(
    value: Any, visit: Callable[[str, Any], Any], path: str = ".", parents: tuple[int, ...] = ()
) -> Any:
    """Return a copy of a nested state with ``visit(path, value)`` applied to every node, bottom-up.

    The traversal stops at cycles and at ``DEPTH_MAX``; both are reported later, when the state is serialized.
    ``parents`` holds the ``id()`` of each container that encloses ``value``.
    """
    kind = type(value)
    is_container = kind in (dict, OrderedDict, Counter, list, tuple)
    if is_container and len(parents) < DEPTH_MAX and id(value) not in parents:
        parents = (*parents, id(value))
        if isinstance(value, dict):
            value = kind({k: transform(v, visit, f"{path}{k}.", parents) for k, v in value.items()})
        else:
            value = kind([transform(v, visit, f"{path}{i}.", parents) for i, v in enumerate(value)])
    return visit(path, value)


def by_path(state: Any) -> dict[str, Any]:
    """Map the path of every leaf and container to its value."""
    found: dict[str, Any] = {}

    def record(path: str, value: Any) -> Any:
        found[path] = value
        return value

    transform(state, record)
    return found


def matches_any_key(path: str, names: Collection[str]) -> bool:
    """Return whether one of ``names``, such as ``"model"`` or ``"model.bias"``, occurs in ``path``."""
    return any(f".{name}." in path for name in names)


def find_reassigned_scalar(before: Any, after: Any, ignored: Collection[str]) -> str | None:
    """Return the path of the first number or string that was reassigned between two snapshots, or None.

    Loading a peer's state would overwrite such a value, so the replica postpones that to the next step.
    Floats are compared by identity. A recomputed learning rate therefore counts as reassigned even if its
    value is unchanged.
    """
    old = by_path(before)
    for path, value in by_path(after).items():
        if isinstance(value, (int, float, str)) and not matches_any_key(path, ignored):
            previous = old.get(path)
            is_equal = type(previous) is type(value) and not isinstance(value, float) and previous == value
            if previous is not value and not is_equal:
                return path.strip(".")
    return None
