"""Takes over ``iter(loader)`` for single objects, so that a script can keep using its own loader.

The loader's class gets an ``__iter__`` that looks up a handler by the object's ID. Other instances, forked
workers and calls from inside a tracked fetch get the original method. ``ScriptLoaders`` sets the handlers.

In a *tracked fetch*, ProcGuard itself is iterating over the loader on the script's behalf, and must not be
sent back to its own handler.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, partial
from typing import Any

from procguard.adapters.torch.state.data.other_loaders import watch_loaders
from procguard.adapters.torch.state.data.replay import Iterate
from procguard.adapters.torch.state.data.tracker import current_listener
from procguard.adapters.torch.state.objects import is_value
from procguard.errors import UsageError

_handlers: dict[int, Iterate] = {}
os.register_at_fork(after_in_child=_handlers.clear)


def own_iteration(loader: Any) -> Iterate:
    """Return a function that does what ``iter(loader)`` does without ``intercept``."""
    kind: type = type(loader)
    if hasattr(kind, "__iter__") and not is_value(loader):
        with suppress(TypeError):  # the class is built in
            return partial(_patch(kind), loader)
    raise UsageError(
        f"loader is or holds a {kind.__name__}, which cannot be followed; pass a DataLoader, an object of "
        "your own class with __iter__(), or a list of these"
    )


def intercept(loader: Any, handler: Iterate) -> None:
    """Make ``iter(loader)`` return ``handler()``.

    Call ``own_iteration`` first. ``handler`` must keep ``loader`` alive until ``release``.
    """
    _handlers[id(loader)] = handler


def release(loader: Any) -> None:
    _handlers.pop(id(loader), None)


@cache
def _patch(kind: Any) -> Callable[[Any], Iterator[Any]]:
    """Replace the ``__iter__`` of a class, and return the original.

    Python looks up ``__iter__`` on the class. A new subclass would break ``type`` checks and pickling.
    """
    # This patches ``DataLoader.__iter__`` too, and ``original`` has to include that patch.
    watch_loaders()
    original: Callable[[Any], Iterator[Any]] = kind.__iter__

    def iterate(loader: Any) -> Iterator[Any]:
        handler = _handlers.get(id(loader))
        # The type differs in a subclass's ``super().__iter__()``. A *listener* is the callback that
        # ``tracker`` has during a tracked fetch.
        if handler is None or type(loader) is not kind or current_listener():
            return original(loader)
        return handler()

    kind.__iter__ = iterate
    return original
