"""Records a worker's imports in order, with the environment and ``sys.path`` in effect for each.

For warm restarts, a *standby* process replays these imports in advance and then forks the new workers.
"""

from __future__ import annotations

import os
import sys
from typing import Any

from .locations import is_installed

STARTUP_MODULES = ("sitecustomize", "usercustomize")
"""Modules that each worker imports itself, after it is forked from the standby process."""
GENERATED_MODULE_PREFIX = "_remote_module_"
"""Name prefix of the modules that torch generates in a temporary directory when it is imported."""
SYS_PATH_KEY = "=sys.path"
"""Pseudo environment variable that holds ``sys.path``. The ``=`` prevents a clash with a real variable."""
SEEDED_KEY = "=random.seed"
"""Pseudo environment variable that is set once the script may have seeded ``random``.

If a module is imported after that point and draws random numbers, it affects the script's results. The
standby must not preload such a module.
"""
FRESHLY_SEEDED_STATE = 0x80000000, 624
"""The first word and the position of the Mersenne Twister state right after ``random.seed()``."""


class ImportLog:
    """A ``sys.meta_path`` finder that only records imports. It loads nothing."""

    def __init__(self) -> None:
        self._initial = dict(os.environ)
        self._last_environment = self._raw_environment().copy()
        self._path = sys.path[:]
        self._random = __import__("random")  # imported lazily: most workers do not record imports
        self._random_state, self._is_seeded = self._random.getstate(), False
        self._environment_diffs: list[dict[str, str | None]] = [{}]
        self._names: dict[str, int] = {}
        """Maps each module, in import order, to an index into ``_environment_diffs``."""
        sys.meta_path.insert(0, self)

    def find_spec(self, name: str, paths: object = None, target: object = None) -> None:
        if self._detect_seed() or self._raw_environment() != self._last_environment or sys.path != self._path:
            self._last_environment, self._path = self._raw_environment().copy(), sys.path[:]
            current = {os.fsdecode(key): os.fsdecode(value) for key, value in self._last_environment.items()}
            path = "\0".join(each for each in self._path if isinstance(each, str))
            self._environment_diffs.append({**environment_diff(self._initial, current), SYS_PATH_KEY: path})
            if self._is_seeded:
                self._environment_diffs[-1][SEEDED_KEY] = "1"
        # Code can check whether a module exists long before importing it. The actual import is the last
        # lookup, so every lookup moves the module to the end of the log.
        self._names.pop(name, None)
        self._names[name] = len(self._environment_diffs) - 1

    @property
    def count(self) -> int:
        """The number of modules imported so far, excluding failed imports."""
        return sum(name in sys.modules for name in self._names.copy())

    def report(self) -> dict[str, Any]:
        modules, own = [], set()
        for name, index in self._names.copy().items():
            file = file_of(name)
            if file and is_installed(file) and name not in STARTUP_MODULES:
                modules.append([name, file, index])
            elif is_user_code(name):
                own.add(name)
        command = getattr(sys, "orig_argv", [])
        return {
            "modules": modules,
            "changes": self._environment_diffs[:],
            "own": sorted(own),
            "command": command,
        }

    def _detect_seed(self) -> bool:
        """Detect whether the script has just seeded ``random``. Only the first seeding is reported.

        Any change of the RNG state normally counts as seeding. But installed packages may draw random numbers
        on import, so a change during such an import counts only if it looks like ``random.seed()``.
        """
        if self._is_seeded or (state := self._random.getstate()) == self._random_state:
            return False
        self._random_state = state
        self._is_seeded = (state[1][0], state[1][-1]) == FRESHLY_SEEDED_STATE or not _is_importing_package()
        return self._is_seeded

    @staticmethod
    def _raw_environment() -> dict[bytes, bytes]:
        """Return the undecoded environment, which is cheap enough to compare on every import."""
        return getattr(os.environ, "_data", {})


def _is_importing_package() -> bool:
    frame: Any = sys._getframe()
    while frame is not None:
        is_import = frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") != "__main__"
        if is_import and is_installed(frame.f_code.co_filename):
            return True
        frame = frame.f_back
    return False


def environment_diff(before: dict[str, str], after: dict[str, str]) -> dict[str, str | None]:
    """Return the environment variables that changed. A removed variable has the value None."""
    return {key: after.get(key) for key in before.keys() | after.keys() if before.get(key) != after.get(key)}


def file_of(name: str) -> str:
    """Return the file of a loaded module, without triggering a lazy module's ``__getattr__``."""
    try:
        spec = object.__getattribute__(sys.modules[name], "__dict__")["__spec__"]
        return str(spec.origin) if spec.has_location and spec.name == name else ""
    except (KeyError, AttributeError):
        return ""


def is_user_code(name: str) -> bool:
    file = file_of(name)
    return (
        bool(file)
        and not is_installed(file)
        and not name.startswith((GENERATED_MODULE_PREFIX, "_procguard_hook"))
    )
