"""Runs a function once a module has been imported, without importing the module.

``procguard-run``'s worker hook loads this file too, so it may use only the standard library.
"""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable
from typing import Any


def after_import(name: str, patch: Callable[[Any], None]) -> None:
    """Call ``patch`` with the module ``name``: now if it is loaded, and otherwise right after its import.

    A later import is not patched if its loader is shared, as for built-in and zipped modules.
    """
    if sys.modules.get(name) is not None:
        patch(sys.modules[name])
    else:
        sys.meta_path.insert(0, _Finder(name, patch))


class _Finder:
    """An import hook that lets the other finders locate one module, and wraps its loader to patch it."""

    def __init__(self, name: str, patch: Callable[[Any], None]) -> None:
        self._name = name
        self._patch = patch
        self._is_searching = False

    def find_spec(self, name: str, path: object = None, target: object = None) -> Any:
        # The search below asks all finders, including this one.
        if name != self._name or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec: Any = importlib.util.find_spec(name)
        finally:
            self._is_searching = False
        # Patch the loader only if it is specific to this module. Some loaders are shared by many modules.
        if spec is not None and getattr(spec.loader, "name", None) == name:
            execute = spec.loader.exec_module

            def execute_and_patch(module: Any) -> None:
                vars(spec.loader).pop("exec_module", None)
                execute(module)
                self._patch(module)

            spec.loader.exec_module = execute_and_patch
        return spec
