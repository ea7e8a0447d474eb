"""Closes registered descriptors in forked children.

A fork copies every descriptor regardless of ``O_CLOEXEC``, and a DataLoader worker can live for hours. Its
copy would keep a socket open after the parent closes it or exits, so the peer would never see end of file.

A fork can still happen between creating a descriptor and registering it with ``own``. Code must therefore not
rely on a close alone: use a pidfd to detect an exit, and shut sockets down explicitly.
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

_owned: weakref.WeakSet[Closable] = weakref.WeakSet()


def own(closable: C) -> C:
    """Have forked children close their copy of ``closable``. There is no need to unregister it."""
    _owned.add(closable)
    return closable


def _close_inherited() -> None:
    for closable in list(_owned):
        with suppress(OSError):
            closable.close()
    _owned.clear()


os.register_at_fork(after_in_child=_close_inherited)
