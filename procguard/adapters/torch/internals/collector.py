"""Uses Python's garbage collector to follow references between objects, and pauses it."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager

referrers = gc.get_referrers
referents = gc.get_referents


@contextmanager
def without_garbage_collection() -> Iterator[None]:
    """Keep short-lived objects for thousands of tensors from triggering a full collection."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
