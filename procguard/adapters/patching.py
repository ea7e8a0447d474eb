"""Changes an object of a framework, or the environment, for the duration of a ``with`` block."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from typing import Any


@contextmanager
def replaced(target: MutableMapping[Any, Any], entries: Mapping[Any, Any]) -> Iterator[None]:
    """Set ``entries``, and afterward restore or remove them. For attributes, pass ``owner.__dict__``.

    Unlike ``unittest.mock.patch.dict``, this keeps the block's changes to other entries.
    """
    before = {key: target[key] for key in entries if key in target}
    target.update(entries)
    try:
        yield
    finally:
        for key in entries.keys() - before.keys():
            target.pop(key, None)
        target.update(before)
