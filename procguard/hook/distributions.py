"""Recognizes installed modules by their distribution's metadata, as after ``pip install --target``.

An installer lists a distribution's files in ``NAME.dist-info/RECORD``, next to its packages. An editable
install lists only a pointer to the source, so its modules remain the user's own. This runs inside of imports,
where ``importlib.metadata`` cannot be loaded.
"""

from __future__ import annotations

import os
from contextlib import suppress
from functools import cache

from .locations import is_installed


def is_installed_module(name: str, file: str) -> bool:
    """Whether the module ``name``, which was loaded from ``file``, is installed code."""
    if is_installed(file):
        return True
    depth = name.count(".") + 1
    if os.path.basename(file).startswith("__init__."):
        depth += 1
    root, *parts = file.rsplit("/", depth)
    return len(parts) == depth and "/".join(parts) in _recorded_files(root)


@cache
def _recorded_files(root: str) -> frozenset[str]:
    """Return the relative paths of the files that the distributions in ``root`` have installed."""
    try:
        directories = [entry for entry in os.listdir(root) if entry.endswith(".dist-info")]
    except OSError:
        return frozenset()
    files = set[str]()
    for directory in directories:
        with suppress(OSError), open(f"{root}/{directory}/RECORD", "rb") as record:
            files.update(os.fsdecode(line.partition(b",")[0]) for line in record)
    return frozenset(files)
