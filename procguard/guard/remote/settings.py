"""Parses the recovery and log settings that a launcher reports for its worker."""

from __future__ import annotations

from procguard.config.worker import WorkerConfig, parse_worker
from procguard.process.remote_messages import Registration

KEYS = frozenset(
    {
        *("max_restarts", "restart_window", "restart_delay", "restart_delay_max", "restart"),
        *("stop_signal", "stop_timeout", "start_period", "takes_tasks", "tasks", "log_rotation"),
    }
)
"""The worker keys that the guard uses. Other keys affect only the launcher's machine and are ignored."""


def settings_of(registration: Registration) -> WorkerConfig:
    """Return the worker's settings. Raises ``UsageError`` for an invalid value."""
    settings = {key: value for key, value in registration.settings.items() if key in KEYS}
    return parse_worker(registration.worker_id, {**settings, "command": list(registration.command)})
