"""Closes registered file descriptors in forked children.

``O_CLOEXEC`` does not help when a child never calls exec, like a DataLoader worker. Such a child would keep
the parent's sockets open, so peers would not see EOF when the parent closes them or exits.

This is best effort, because a fork can happen between creating a descriptor and registering it. Callers
should still call ``shutdown`` on sockets, and use a pidfd to detect process exits.
"""

from __future__ import annotations

import os
import weakref
from contextlib import suppress
from typing import Protocol, TypeVar


class Closable(Protocol):
    """An object whose ``close`` releases descriptors without affecting other processes' copies."""

    def close(self) -> None: ...


C = TypeVar("C", bound=Closable)

_registered: weakref.WeakSet[Closable] = weakref.WeakSet()


def close_in_children(closable: C) -> C:
    """Register ``closable`` through a weak reference, and return it."""
    _registered.add(closable)
    return closable


def _close_inherited() -> None:
    for closable in list(_registered):
        with suppress(OSError):
            closable.close()
    _registered.clear()


os.register_at_fork(after_in_child=_close_inherited)
