"""Validates monitor and worker settings, and derives the health rules from them."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any

from procguard.config.worker import WorkerConfig, parse_worker
from procguard.errors import UsageError
from procguard.guard.monitoring.url_checks import parse_health_url
from procguard.process.health.events import Rules, UrlCheckRule

PHYSICAL_MEMORY_BYTES = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGESIZE")
NOTIFY_WORKER_TYPE = "notify"
"""The ``worker_type`` that must send ``READY=1``, like systemd's ``Type=notify``."""


@dataclass(frozen=True, slots=True)
class MonitorSettings:
    """The validated arguments of ``ProcessMonitor``, which describes them.

    Times are in seconds, and thresholds in percent. Raises ``UsageError`` for invalid values.
    """

    monitoring_interval: float
    heartbeat_timeout: float
    zombie_detection: bool
    cpu_threshold: float
    memory_threshold: float

    def __post_init__(self) -> None:
        for setting in fields(self):
            value = getattr(self, setting.name)
            if setting.name == "zombie_detection":
                if not isinstance(value, bool):
                    raise UsageError(f"zombie_detection: {value!r} must be True or False")
                continue
            is_number = (
                isinstance(value, (int, float)) and not isinstance(value, bool) and math.isfinite(value)
            )
            is_time = setting.name in ("monitoring_interval", "heartbeat_timeout")
            if not is_number or value < 0 or (is_time and value == 0):
                wanted = "seconds, such as 1.0" if is_time else "percent, such as 1.0"
                raise UsageError(f"{setting.name}: {value!r} is invalid; use a positive number of {wanted}")

    def rules(self, config: WorkerConfig) -> Rules:
        """Return a worker's health rules. Raises ``UsageError`` for an invalid health check URL."""
        url = None
        if config.health_check_url is not None:
            parse_health_url(config.health_check_url)
            url = UrlCheckRule(
                config.health_check_interval, config.health_check_timeout, config.health_check_failures
            )
        return Rules(
            heartbeat_timeout_s=self.heartbeat_timeout,
            start_period_s=config.start_period,
            stop_timeout_s=config.stop_timeout,
            ready_expected=config.worker_type == NOTIFY_WORKER_TYPE,
            idle_fails=self.zombie_detection,
            cpu_threshold_percent=self.cpu_threshold,
            memory_threshold_bytes=self.memory_threshold / 100.0 * PHYSICAL_MEMORY_BYTES,
            sample_interval_s=self.monitoring_interval,
            url=url,
        )


def validate_config(worker_id: str, given: WorkerConfig | Mapping[str, Any] | None) -> WorkerConfig:
    """Build a ``WorkerConfig``, using defaults for None. Raises ``UsageError`` for invalid settings.

    No command is required, because the worker may be remote or already running.
    """
    if isinstance(given, WorkerConfig):
        return given
    if given is not None and not isinstance(given, Mapping):
        raise UsageError(
            f"{worker_id}: {given!r} is not a worker configuration; pass a mapping of worker settings, or "
            "{}"
        )
    return parse_worker(worker_id, {"command": ("-",), **(given or {})})
