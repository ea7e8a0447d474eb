"""Finds code that was put into another package's module, where it can affect the imports that follow.

A warm restart imports packages before the script runs, and so before the script's monkey patches.
``import_log`` reports these findings, so that the imports after such a patch are not preloaded.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any

HARMLESS_MODULES = ("sys", "warnings", "threading", "__main__", "__mp_main__")
"""Programs are meant to install their hooks in these."""
_class_module = vars(type)["__module__"].__get__
"""Reads a class's ``__module__`` without running any code of its metaclass."""


def foreign_code() -> Iterator[tuple[str, str, int]]:
    """Yield the names of a module and of another package's module that has defined one of its globals.

    This includes what a module has imported itself. It runs none of the modules' code.
    The number is the line at which the script defines that global, or 0. The imports above that line
    precede the patch, and can still be preloaded.
    """
    for name, module in sys.modules.copy().items():
        if name in HARMLESS_MODULES or not issubclass(type(module), ModuleType):
            continue
        values = object.__getattribute__(module, "__dict__").copy()
        values.pop("print", None)  # many scripts silence all ranks but one
        package = name.partition(".")[0]
        for source in set(map(defining_module, values.values())):
            if source and source.partition(".")[0] != package:
                yield name, source, _first_line_in_script(values) if source == "__main__" else 0


def _first_line_in_script(values: dict[str, Any]) -> int:
    own = (value for value in values.values() if defining_module(value) == "__main__")
    return min(member.__code__.co_firstlineno if type(member) is FunctionType else 0 for member in own)


def defining_module(value: Any) -> str:
    """Return the module that has defined a function or a class. ``functools.wraps`` does not hide it."""
    kind = type(value)
    if kind is FunctionType:
        name = value.__globals__.get("__name__")
    elif kind is partial or kind is MethodType:
        name = defining_module(value.func if kind is partial else value.__func__)
    elif issubclass(kind, type):
        try:
            name = _class_module(value)
        except AttributeError:
            return ""
    else:
        return ""
    return name if type(name) is str else ""
