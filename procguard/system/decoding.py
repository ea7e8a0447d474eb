"""Makes the first decoding of a ``msgspec`` type thread-safe."""

from __future__ import annotations

import os
import threading
from typing import Any, TypeVar

from msgspec.msgpack import Decoder

T = TypeVar("T")

_lock = threading.RLock()
_resolved: set[Any] = set()
os.register_at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release)


def resolved(kind: type[T]) -> type[T]:
    """Return ``kind`` after msgspec has evaluated its annotations.

    msgspec 0.19 caches a type before it has finished that, and a second thread that uses the type crashes.
    """
    if kind not in _resolved:
        with _lock:
            Decoder(kind)
            _resolved.add(kind)
    return kind
