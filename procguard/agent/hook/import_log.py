"""Records which modules a worker imports, in which order, and with which environment and search path.

Warm restarts use this record. A *standby* process imports the packages in advance, and forks the new workers.
"""

from __future__ import annotations

import os
import sys
from typing import Any

from .locations import is_installed

STARTUP_MODULES = ("sitecustomize", "usercustomize")
"""Modules that each worker imports itself, after it is forked from the standby process."""
GENERATED = "_remote_module_"
"""Prefix of the modules that torch writes to a temporary directory during its own import."""
SEARCH_PATH = "=sys.path"
"""The key of ``sys.path`` in a dict of environment changes. No environment variable can have this name."""
SEEDED = "=random.seed"
"""A key in a dict of environment changes, set once the script may have seeded ``random``.

From then on, an import that draws random numbers affects the script's results.
"""
UNUSED_STATE = 0x80000000, 624
"""The first state word and the index that Python's random generator has immediately after seeding."""


class ImportLog:
    """A meta path finder that records imports, and leaves the loading to the other finders."""

    def __init__(self) -> None:
        self._initial = dict(os.environ)
        self._seen = self._raw_environment().copy()
        self._path = sys.path[:]
        self._random = __import__("random")  # not at the top, because most workers have no import log
        self._random_state, self._is_seeded = self._random.getstate(), False
        self._changes: list[dict[str, str | None]] = [{}]
        self._names: dict[str, int] = {}
        """For each module, in import order, the index in ``_changes`` of its environment at import time."""
        sys.meta_path.insert(0, self)

    def find_spec(self, name: str, paths: object = None, target: object = None) -> None:
        if self._detect_seed() or self._raw_environment() != self._seen or sys.path != self._path:
            self._seen, self._path = self._raw_environment().copy(), sys.path[:]
            current = {os.fsdecode(key): os.fsdecode(value) for key, value in self._seen.items()}
            path = "\0".join(each for each in self._path if isinstance(each, str))
            self._changes.append({**differences(self._initial, current), SEARCH_PATH: path})
            if self._is_seeded:
                self._changes[-1][SEEDED] = "1"
        # If the name is already recorded, the earlier lookup did not import the module. Move the name to the
        # end of the import order.
        self._names.pop(name, None)
        self._names[name] = len(self._changes) - 1

    @property
    def count(self) -> int:
        """The number of modules that were imported. A search for a missing one does not count."""
        return sum(name in sys.modules for name in self._names.copy())

    def report(self) -> dict[str, Any]:
        """Return the installed modules with their files and environments, and the user's own packages."""
        modules, own = [], set()
        for name, index in self._names.copy().items():
            file = file_of(name)
            if file and is_installed(file) and name not in STARTUP_MODULES:
                modules.append([name, file, index])
            elif is_user_code(name):
                own.add(name)
        command = getattr(sys, "orig_argv", [])
        return {"modules": modules, "changes": self._changes[:], "own": sorted(own), "command": command}

    def _detect_seed(self) -> bool:
        """Return True the first time that the script appears to have seeded ``random``.

        Any change of the generator's state is treated as seeding, except when a package draws random numbers
        during its import.
        """
        if self._is_seeded or (state := self._random.getstate()) == self._random_state:
            return False
        self._random_state = state
        self._is_seeded = (state[1][0], state[1][-1]) == UNUSED_STATE or not _is_importing_package()
        return self._is_seeded

    @staticmethod
    def _raw_environment() -> dict[bytes, bytes]:
        """Return the environment variables as bytes, which are fast enough to compare on every import."""
        return getattr(os.environ, "_data", {})


def _is_importing_package() -> bool:
    frame: Any = sys._getframe()
    while frame is not None:
        is_import = frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") != "__main__"
        if is_import and is_installed(frame.f_code.co_filename):
            return True
        frame = frame.f_back
    return False


def differences(before: dict[str, str], after: dict[str, str]) -> dict[str, str | None]:
    """Return the environment variables that changed. A removed variable has the value None."""
    return {key: after.get(key) for key in before.keys() | after.keys() if before.get(key) != after.get(key)}


def file_of(name: str) -> str:
    """Return the file of a loaded module, without triggering the lazy loading that some modules implement."""
    try:
        spec = object.__getattribute__(sys.modules[name], "__dict__")["__spec__"]
        return str(spec.origin) if spec.has_location and spec.name == name else ""
    except (KeyError, AttributeError):
        return ""


def is_user_code(name: str) -> bool:
    """Whether a loaded module comes from a file outside the installed packages."""
    file = file_of(name)
    return bool(file) and not is_installed(file) and not name.startswith((GENERATED, "_procguard_hook"))
