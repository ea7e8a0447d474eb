"""A wrapper for ``sys.exit`` and its relatives, whose status Python does not show to exit handlers.

``client.script_exit`` and ``hook.exceptions`` install it.
"""

from __future__ import annotations

import builtins
import sys
import threading
from collections.abc import Callable
from functools import update_wrapper
from importlib import import_module
from typing import Any

EXIT_FUNCTIONS = ((sys, "exit"), (builtins, "exit"), (builtins, "quit"))
"""The functions that raise ``SystemExit``, by module and name."""


def is_success(status: object) -> bool:
    """Return whether ``SystemExit(status)`` exits with 0."""
    return status is None or (isinstance(status, int) and status == 0)


class ExitFunction:
    """Wraps an exit function to record its calls.

    This is a class so that it behaves like a built-in function, which pickles by name and does not bind
    ``self`` when it is stored as a class attribute.

    Attributes:
        requested_success: whether the main thread's last call had the status 0. None before any call.
    """

    def __init__(self, module: Any, name: str, notify: Callable[[str], None] = lambda name: None) -> None:
        update_wrapper(self, getattr(module, name), updated=())
        self.__module__ = module.__name__
        self._name = name
        self._notify = notify
        self._function = getattr(module, name)
        self.requested_success: bool | None = None

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        try:
            if threading.current_thread() is threading.main_thread():
                status = args[0] if args else kwargs.get("code")
                self.requested_success = is_success(status)
            self._notify(self._name)
        except Exception as error:
            # This module of ``containment`` is found through the hook's ``__path__``.
            error_log = import_module(".error_log", __package__)
            error_log.record_if_internal(error, "cleanup", "the script's exit was not recorded")
            raise
        finally:
            # ``notify`` can raise during interpreter shutdown. The exit function must still run.
            self._function(*args, **kwargs)

    def __reduce__(self) -> str:
        return self._name

    def __repr__(self) -> str:
        return repr(self._function)
