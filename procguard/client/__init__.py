"""The client API: ``Manager`` for training loops, and heartbeats for supervised workers.

Names are imported on first use, so that the listener process starts quickly.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from procguard.client.manager import Manager, WorldSizeMode
    from procguard.client.step_reports import pause_steps, report_step
    from procguard.client.worker.heartbeat import Heart, beat

__all__ = ["Heart", "Manager", "WorldSizeMode", "beat", "pause_steps", "report_step"]

_MODULES = {
    "Heart": "worker.heartbeat",
    "Manager": "manager",
    "WorldSizeMode": "manager",
    "beat": "worker.heartbeat",
    "pause_steps": "step_reports",
    "report_step": "step_reports",
}


def __getattr__(name: str) -> Any:
    if name in _MODULES:
        return getattr(import_module(f"procguard.client.{_MODULES[name]}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
