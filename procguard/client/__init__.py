"""The client API: ``Manager`` for training loops, and progress reports for any supervised worker.

Imports are lazy, so that the monitor process that each trainer spawns starts quickly.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from procguard.system.log_escaping import escape_log_messages

if TYPE_CHECKING:
    from procguard.client.manager import Manager, WorldSizeMode
    from procguard.client.progress import beat, pause_progress, pause_steps, report_progress, report_step
    from procguard.client.step.process_group import ProcessGroup, Work
    from procguard.client.worker.heartbeat import Heart

__all__ = [
    "Heart",
    "Manager",
    "ProcessGroup",
    "Work",
    "WorldSizeMode",
    "beat",
    "pause_progress",
    "pause_steps",
    "report_progress",
    "report_step",
]

_MODULES = {
    "Heart": "worker.heartbeat",
    "Manager": "manager",
    "ProcessGroup": "step.process_group",
    "Work": "step.process_group",
    "WorldSizeMode": "manager",
}

escape_log_messages("procguard.client.", "procguard.adapters.")


def __getattr__(name: str) -> Any:
    if name in __all__:
        return getattr(import_module(f"procguard.client.{_MODULES.get(name, 'progress')}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
