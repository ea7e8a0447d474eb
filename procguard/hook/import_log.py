"""Records a worker's imports in order, with the environment and ``sys.path`` in effect for each.

For warm restarts, a *standby* process replays these imports in advance and then forks the new workers.

The log also has *markers*, whose names begin with ``=``. They record at which point the script reached a
line, added an import finder, or changed the process. Imports that may depend on such a change are not
preloaded. For example::

    import torch             # logs "=line 1", "torch", "torch.nn", ...
    def my_load(path): ...
    torch.load = my_load
    import transformers      # logs "=line 4", "transformers", ...

``report`` finds code from line 2 in ``torch``, and concludes that this *patch* may precede ``transformers``.
"""

from __future__ import annotations

import os
import sys
import time
import weakref
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from .distributions import file_of, is_installed_module
from .patches import defining_module, foreign_code

if TYPE_CHECKING:
    from procguard.containment import parts
else:
    from . import parts

STANDARD_LIBRARY = getattr(sys, "stdlib_module_names", ())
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
PROCESS_STATE_MARKER = "=process"
FINDER_MARKER = "=finder "
LINE_MARKER = "=line "
PROCESS_STATE_CHANGE = "the script has replaced a standard stream or set its CPU affinity"
FRESHLY_SEEDED_STATE = 0x80000000, 624
"""The first word and the position of the Mersenne Twister state right after ``random.seed()``."""


class ImportLog:
    """A ``sys.meta_path`` finder that only records imports. It loads nothing."""

    def __init__(self) -> None:
        self._initial = dict(os.environ)
        self._last_environment = self._raw_environment().copy()
        self._path = sys.path[:]
        self._random = __import__("random")  # imported lazily: most workers do not record imports
        self._random_state = self._random.getstate()
        self._is_seeded = False
        self._environment_diffs: list[dict[str, str | None]] = [{}]
        self._entries: dict[str, int] = {}
        """The modules and markers in order. A module's value is an index into ``_environment_diffs``."""
        self._preloaded = {*sys.modules, "distutils"}  # setuptools provides its own copy under that name
        self._process_state = _process_state()
        self._finders = {id(finder): finder for finder in sys.meta_path}
        self.seconds: dict[str, float] = {}
        """The time that imports have taken, by package."""
        self._counted_at = time.monotonic()
        self._import_end: weakref.ref[Any] | None = None
        sys.meta_path.insert(0, self)

    def find_spec(self, name: str, paths: object = None, target: object = None) -> None:
        with parts.STANDBY:
            self._count_time(name)
            self._record(name)

    def _count_time(self, name: str) -> None:
        importer, _ = next(_imports_in_progress(), ("", ""))
        self._charge(importer)
        # No lookup follows the script's own import, but Python frees the module's lock when that ends.
        if not importer and (lock := _import_lock(name)) is not None:
            self._import_end = weakref.ref(lock, lambda _: self._charge(name))

    def _charge(self, module: str) -> None:
        """Add the time since the last call to the module's package, or to none if ``module`` is empty."""
        now = time.monotonic()
        if package := module.partition(".")[0]:
            self.seconds[package] = self.seconds.get(package, 0.0) + now - self._counted_at
        self._counted_at = now

    def _record(self, name: str) -> None:
        if self._detect_seed() or self._raw_environment() != self._last_environment or sys.path != self._path:
            self._last_environment = self._raw_environment().copy()
            self._path = sys.path[:]
            current = _decoded(self._last_environment)
            path = "\0".join(entry for entry in self._path if isinstance(entry, str))
            self._environment_diffs.append({**environment_diff(self._initial, current), SYS_PATH_KEY: path})
            if self._is_seeded:
                self._environment_diffs[-1][SEEDED_KEY] = "1"
        self._mark_changes()
        # Code can check whether a module exists long before importing it. The actual import is the last
        # lookup, so every lookup moves the module to the end of the log.
        self._entries.pop(name, None)
        self._entries[name] = len(self._environment_diffs) - 1

    def _mark_changes(self) -> None:
        """Put a marker into the log where the script has changed something that imports depend on."""
        self._entries.setdefault(f"{LINE_MARKER}{_line_of_script()}", 0)
        if (state := _process_state()) != self._process_state and not _is_importing_package():
            self._process_state = state
            self._entries.setdefault(PROCESS_STATE_MARKER, 0)
        for finder in sys.meta_path:
            if id(finder) not in self._finders:
                self._finders[id(finder)] = finder
                source = defining_module(finder) or defining_module(type(finder))
                self._entries.setdefault(f"{FINDER_MARKER}{source}", 0)

    @property
    def count(self) -> int:
        """The number of modules imported so far, excluding failed imports."""
        return sum(name in sys.modules for name in self._entries.copy())

    def report(self) -> dict[str, Any]:
        """Return the log for ``preload_plan``. A *position* in it is a number of preceding modules.

        ``own`` names the user's modules, and ``final`` is the environment's difference by now. ``patches``
        (code put into another package) and ``barriers`` (changes to the process) each have the position from
        which imports may depend on them. ``installed`` names the patches' sources that are installed code,
        including those that the hook has imported before this log began.
        """
        modules = []
        own = self._stubs()
        positions = {}
        for name, index in self._entries.copy().items():
            file = file_of(name)
            if file and is_installed_module(name, file) and name not in STARTUP_MODULES:
                modules.append([name, file, index])
            elif is_user_code(name):
                own.add(name)
            positions[name] = len(modules)
        patches = _patches(positions)
        barrier = positions.get(PROCESS_STATE_MARKER)
        command = getattr(sys, "orig_argv", [])
        return {
            "modules": modules,
            "changes": self._environment_diffs[:],
            "own": sorted(own),
            "command": command,
            "final": environment_diff(self._initial, _decoded(self._raw_environment().copy())),
            "patches": patches,
            "installed": sorted(
                {source for _, _, source, file, _ in patches if is_installed_module(source, file)}
            ),
            "barriers": [] if barrier is None else [[PROCESS_STATE_CHANGE, barrier]],
        }

    def _stubs(self) -> set[str]:
        """Return the packages that the script may have blocked or replaced in ``sys.modules``.

        After ``sys.modules["wandb"] = Mock()`` or ``= None``, the standby must not load the real package, so
        it is reported like the user's own code.
        """

        def was_imported(name: str) -> bool:
            return name in self._entries or name in self._preloaded or bool(file_of(name))

        return {
            name
            for name, module in sys.modules.copy().items()
            if module is None or ("." not in name and not was_imported(name))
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


def _decoded(environment: dict[bytes, bytes]) -> dict[str, str]:
    return {os.fsdecode(key): os.fsdecode(value) for key, value in environment.items()}


def _process_state() -> object:
    affinity = None
    with suppress(AttributeError, OSError):  # optional in Python, and a sandbox may block it
        affinity = os.sched_getaffinity(os.getpid())  # noqa: TID251
    return id(sys.stdout), id(sys.stderr), affinity


def _patches(positions: dict[str, int]) -> list[list[Any]]:
    """List the modules that hold another package's code, each with the earliest position of that patch.

    The time of a patch is unknown, but it cannot precede the import of either module, or the line of the
    script that defines the code.
    """
    patches: list[list[Any]] = []

    def add(patched: str, source: str, position: int) -> None:
        # Code from the standard library is an ordinary import, such as ``from functools import wraps``.
        if source == "__main__" or (file_of(source) and source.partition(".")[0] not in STANDARD_LIBRARY):
            patches.append([patched, file_of(patched), source, file_of(source), position])

    for patched, source, line in foreign_code():
        may_be_preloaded = not is_user_code(patched) and (file_of(patched) or patched in STANDARD_LIBRARY)
        if may_be_preloaded:
            both_imported = max(positions.get(patched, 0), positions.get(source, 0))
            add(patched, source, max(both_imported, _position_of(line, positions)))
    for name, position in positions.items():
        if name.startswith(FINDER_MARKER):
            add("sys.meta_path", source=name[len(FINDER_MARKER) :], position=position)
    return patches


def _position_of(line: int, positions: dict[str, int]) -> int:
    """Return how many modules were imported before the script's top level reached ``line``."""
    if not line:
        return 0
    later = (
        position
        for name, position in positions.items()
        if name.startswith(LINE_MARKER) and int(name[len(LINE_MARKER) :]) >= line
    )
    return min(later, default=max(positions.values(), default=0))


def _line_of_script() -> int:
    frame: Any = sys._getframe()
    while frame is not None:
        if frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") == "__main__":
            return int(frame.f_lineno or 0)
        frame = frame.f_back
    return 0


def _imports_in_progress() -> Iterator[tuple[str, str]]:
    """Yield the name and the file of each module that this thread is importing, the innermost first."""
    frame: Any = sys._getframe()
    while frame is not None:
        if frame.f_code.co_name == "<module>" and (name := frame.f_globals.get("__name__")) != "__main__":
            yield str(name), frame.f_code.co_filename
        frame = frame.f_back


def _import_lock(name: str) -> object:
    """Return the lock that Python holds while it imports this module, or None for a mere lookup."""
    reference = getattr(sys.modules["_frozen_importlib"], "_module_locks", {}).get(name)
    return None if reference is None else reference()


def _is_importing_package() -> bool:
    return any(is_installed_module(name, file) for name, file in _imports_in_progress())


def environment_diff(before: dict[str, str], after: dict[str, str]) -> dict[str, str | None]:
    """Return the environment variables that changed. A removed variable has the value None."""
    return {key: after.get(key) for key in before.keys() | after.keys() if before.get(key) != after.get(key)}


def is_user_code(name: str) -> bool:
    file = file_of(name)
    return (
        bool(file)
        and not is_installed_module(name, file)
        and not name.startswith((GENERATED_MODULE_PREFIX, "_procguard_hook"))
    )
