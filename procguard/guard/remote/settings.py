"""The settings of a remote worker, as its launcher tells them: those that the recovery and the logs go by."""

from __future__ import annotations

from procguard.config.worker import WorkerConfig, parse_worker
from procguard.process.remote_messages import Registration

KEYS = frozenset(
    {
        *("max_restarts", "restart_window", "restart_delay", "restart_delay_max", "restart"),
        *("stop_signal", "stop_timeout", "start_period", "takes_tasks", "tasks", "log_rotation"),
    }
)
"""Of the YAML's ``workers``. Others concern the launcher's machine alone, and are ignored here."""


def settings_of(registration: Registration) -> WorkerConfig:
    """Raises ``UsageError`` for a value that cannot be."""
    settings = {key: value for key, value in registration.settings.items() if key in KEYS}
    return parse_worker(registration.worker_id, {**settings, "command": list(registration.command)})
