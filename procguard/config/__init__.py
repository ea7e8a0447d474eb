"""Loads and validates the settings of the guard (process supervisor) and the lighthouse (quorum server).

Settings come from YAML files, environment variables and command-line options. Invalid settings raise a
``ConfigError`` with one line per error. The modules ``guard``, ``worker`` and ``lighthouse`` declare every
key. Exports are lazy, so that the lighthouse and the guard do not import each other's settings.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from procguard.config.guard import GuardConfig
    from procguard.config.lighthouse import LighthouseConfig, load_lighthouse_config
    from procguard.config.loader import ConfigLoader
    from procguard.config.worker import WorkerConfig

__all__ = ["ConfigLoader", "GuardConfig", "LighthouseConfig", "WorkerConfig", "load_lighthouse_config"]

_MODULES = {
    "ConfigLoader": "loader",
    "GuardConfig": "guard",
    "LighthouseConfig": "lighthouse",
    "WorkerConfig": "worker",
    "load_lighthouse_config": "lighthouse",
}


def __getattr__(name: str) -> Any:
    if name in _MODULES:
        return getattr(import_module(f"procguard.config.{_MODULES[name]}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
