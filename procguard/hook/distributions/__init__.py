"""Recognizes the modules of installed distributions, wherever those are."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from functools import cache

from ..locations import is_installed


def file_of(name: str) -> str:
    """Return the file of a loaded module, without triggering a lazy module's ``__getattr__``."""
    try:
        spec = object.__getattribute__(sys.modules[name], "__dict__")["__spec__"]
        return str(spec.origin) if spec.has_location and spec.name == name else ""
    except (KeyError, AttributeError):
        return ""


def is_installed_module(name: str, file: str) -> bool:
    """Whether the module ``name``, which was loaded from ``file``, is installed code.

    Outside ``site-packages``, as after ``pip install --target``, a ``NAME.dist-info/RECORD`` next to its
    package must list it. That of an editable install lists only a pointer to the source.
    """
    if is_installed(file):
        return True
    depth = name.count(".") + 1
    if os.path.basename(file).startswith("__init__."):
        depth += 1
    root, *parts = file.rsplit("/", depth)
    return len(parts) == depth and "/".join(parts) in _recorded_files(root)


@cache
def _recorded_files(root: str) -> frozenset[str]:
    """Return the relative paths of the files that the distributions in ``root`` have installed.

    This runs inside of imports, where ``importlib.metadata`` cannot be loaded.
    """
    try:
        directories = [entry for entry in os.listdir(root) if entry.endswith(".dist-info")]
    except OSError:
        return frozenset()
    files = set[str]()
    for directory in directories:
        with suppress(OSError), open(f"{root}/{directory}/RECORD", "rb") as record:
            files.update(os.fsdecode(line.partition(b",")[0]) for line in record)
    return frozenset(files)
