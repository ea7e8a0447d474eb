"""Traversal of state dicts. A path is the keys that lead to a value, each between dots: ``.model.bias.``"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Collection
from typing import Any

from procguard.client.checkpoint.stream import DEPTH_MAX


def transform(
    value: Any, visit: Callable[[str, Any], Any], path: str = ".", parents: tuple[int, ...] = ()
) -> Any:
    """Copy the containers of a state and replace each value, innermost first, with ``visit(path, value)``.

    Cycles and excessive nesting are left in place for the encoder to report. ``parents`` holds the ``id()``
    of each container that encloses ``value``.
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
    """Return every value in a state, containers included."""
    found: dict[str, Any] = {}

    def record(path: str, value: Any) -> Any:
        found[path] = value
        return value

    transform(state, record)
    return found


def is_under(path: str, names: Collection[str]) -> bool:
    """Return whether a path contains one of ``names``, each a key or several keys joined by dots."""
    return any(f".{name}." in path for name in names)


def assigned_scalar(before: Any, after: Any, ignored: Collection[str]) -> str | None:
    """Return the path of a number or string that was assigned between two reads of a state, or None.

    Floats are compared with ``is``, because a newly assigned learning rate may happen to equal the old one.
    """
    old = by_path(before)
    for path, value in by_path(after).items():
        if isinstance(value, (int, float, str)) and not is_under(path, ignored):
            previous = old.get(path)
            is_equal = type(previous) is type(value) and not isinstance(value, float) and previous == value
            if previous is not value and not is_equal:
                return path.strip(".")
    return None
