"""Records which modules a worker imports, in which order, and with which environment variables."""

from __future__ import annotations

import os
import sys
from typing import Any

from .locations import is_installed

STARTUP_MODULES = ("sitecustomize", "usercustomize")
"""These run in each worker, after the fork."""
GENERATED = "_remote_module_"
"""Prefix of the modules that torch writes to a temporary directory during its own import."""


class ImportLog:
    """A meta path finder that only observes."""

    def __init__(self) -> None:
        self.count = 0
        self._initial = dict(os.environ)
        self._seen = self._raw_environment().copy()
        self._changes: list[dict[str, str | None]] = [{}]
        self._names: dict[str, int] = {}
        """The index into ``_changes`` for each module, in import order."""
        sys.meta_path.insert(0, self)

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if self._raw_environment() != self._seen:
            self._seen = self._raw_environment().copy()
            current = {os.fsdecode(key): os.fsdecode(value) for key, value in self._seen.items()}
            self._changes.append(differences(self._initial, current))
        self._names.pop(name, None)  # an earlier lookup only checked whether the module exists
        self._names[name] = len(self._changes) - 1
        self.count += 1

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

    @staticmethod
    def _raw_environment() -> dict[bytes, bytes]:
        """Comparing the undecoded variables is fast enough to do for every import."""
        return getattr(os.environ, "_data", {})


def differences(before: dict[str, str], after: dict[str, str]) -> dict[str, str | None]:
    """Return the variables that changed. None marks a removed one."""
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
