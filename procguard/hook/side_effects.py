"""Detects import side effects that make a module unsafe to import before forking workers.

The standby process (``preload``) polls ``SideEffects`` around its imports, and marks a module that has one as
unsafe. Such an effect would precede the script's own seeding or logging setup, or all forked workers would
share its lock or memory. With ``find_module_files``, the standby detects modules that were installed or
removed after its imports.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from typing import Any


class SideEffects:
    """Tracks the global RNG states, the root logger's configuration and shared memory mappings."""

    def __init__(self) -> None:
        self._generators = _generator_states()
        self._logging = _root_logger()
        self._mappings = _mappings()

    def poll(self, *, ignore_python_rng: bool) -> str:
        """Describe what has changed since the last call, or return an empty string.

        Args:
            ignore_python_rng: Ignore the global RNG of the ``random`` module. Common libraries use it to
                generate IDs at import time.
        """
        generators = self._generators
        logging = self._logging
        mappings = self._mappings
        self._generators = _generator_states()
        self._logging = _root_logger()
        self._mappings = _mappings()
        for name, state in generators.items():
            if self._generators.get(name, state) != state and not (ignore_python_rng and name == "random"):
                return f"seeds or uses the global generator of {name}"
        if self._logging != logging:
            return "configures the root logger"
        return "creates a lock or memory that processes share" if self._mappings - mappings else ""


def _fully_imported_module(name: str) -> Any:
    module = sys.modules.get(name)
    return None if getattr(getattr(module, "__spec__", None), "_initializing", False) else module


def _generator_states() -> dict[str, object]:
    states = {}
    if random := _fully_imported_module("random"):
        states["random"] = random.getstate()
    if numpy_random := _fully_imported_module("numpy.random"):
        _, keys, *position = numpy_random.get_state()
        states["NumPy"] = keys.tobytes(), position
    if generator := getattr(_fully_imported_module("torch"), "default_generator", None):
        states["PyTorch"] = generator.get_state().tolist()
    return states


def _root_logger() -> object:
    """Return the root logger's configuration, or None if it has the default one."""
    logging = _fully_imported_module("logging")
    if logging is None or (logging.root.level, logging.root.handlers) == (logging.WARNING, []):
        return None
    return logging.root.level, logging.root.handlers[:]


def _mappings() -> set[bytes]:
    """Return the writable shared memory mappings, including ``multiprocessing`` semaphores."""
    with open("/proc/self/maps", "rb") as file:
        content = file.read()
    return {line for line in content.splitlines() if b" rw-s " in line} if b" rw-s " in content else set()


def find_module_files(paths: set[str], names: set[str]) -> set[str]:
    """Return the module files and package directories in ``paths`` that match a module name in ``names``."""
    found = set()
    for path in paths:
        with suppress(OSError):
            for entry in os.listdir(path or "."):
                name, dot, _ = entry.partition(".")
                if name in names and (not dot or entry.endswith((".py", ".pyc", ".so"))):
                    found.add(os.path.join(path, entry))
    return found
