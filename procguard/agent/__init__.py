"""A replacement for torchrun's elastic agent, which starts, monitors and restarts a node's workers.

Names and semantics follow torchrun, but torch is not required.

``command_line`` turns the options of ``procguard-run`` into a ``plan``. ``launch`` runs one ``group`` of
workers, and ``node`` runs several for ``--replicas``. docs/architecture.md follows a launch through them.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from procguard.agent.launch import LocalElasticAgent, elastic_launch
    from procguard.agent.plan import LaunchConfig
    from procguard.agent.spec import ProcessFailure, RunResult, Worker, WorkerGroup, WorkerSpec, WorkerState
    from procguard.agent.workers.error_files import record
    from procguard.agent.workers.logs import DefaultLogsSpecs, Std
    from procguard.errors import ChildFailedError

TORCHELASTIC_ENABLE_FILE_TIMER = "TORCHELASTIC_ENABLE_FILE_TIMER"
"""Name of the environment variable that enables worker timers when set to 1."""
TORCHELASTIC_TIMER_FILE = "TORCHELASTIC_TIMER_FILE"
"""Name of the environment variable that holds the path for torch's ``FileTimerClient``."""

__all__ = [
    "TORCHELASTIC_ENABLE_FILE_TIMER",
    "TORCHELASTIC_TIMER_FILE",
    "ChildFailedError",
    "DefaultLogsSpecs",
    "LaunchConfig",
    "LocalElasticAgent",
    "ProcessFailure",
    "RunResult",
    "Std",
    "Worker",
    "WorkerGroup",
    "WorkerSpec",
    "WorkerState",
    "elastic_launch",
    "record",
]

_MODULES = {
    "ChildFailedError": "launch",
    "DefaultLogsSpecs": "workers.logs",
    "LaunchConfig": "plan",
    "LocalElasticAgent": "launch",
    "elastic_launch": "launch",
    "Std": "workers.logs",
    "record": "workers.error_files",
}


def __getattr__(name: str) -> Any:
    if name in __all__:
        return getattr(import_module(f"procguard.agent.{_MODULES.get(name, 'spec')}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
