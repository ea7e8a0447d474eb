"""Loads and validates the settings of the guard (process supervisor) and the lighthouse (quorum server).

Settings come from YAML files, environment variables and command-line options. Invalid settings raise a
``ConfigError`` with one line per error. ``worker``, ``lighthouse`` and ``procguard.guard.config`` declare
every key. Exports are lazy, so that the lighthouse and the guard do not import each other's settings.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from procguard.config.lighthouse import LighthouseConfig, load_lighthouse_config
    from procguard.config.worker import WorkerConfig
    from procguard.guard.config.loader import ConfigLoader
    from procguard.guard.config.schema import GuardConfig

__all__ = ["ConfigLoader", "GuardConfig", "LighthouseConfig", "WorkerConfig", "load_lighthouse_config"]

_MODULES = {
    "ConfigLoader": "guard.config.loader",
    "GuardConfig": "guard.config.schema",
    "LighthouseConfig": "config.lighthouse",
    "WorkerConfig": "config.worker",
    "load_lighthouse_config": "config.lighthouse",
}


def __getattr__(name: str) -> Any:
    if name in _MODULES:
        return getattr(import_module(f"procguard.{_MODULES[name]}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
