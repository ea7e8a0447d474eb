"""The guard's components: process management, health monitoring, recovery, and persistent state."""

from __future__ import annotations

from procguard.guard.recovery.handler import FailureHandler
from procguard.guard.recovery.state import StateManager
from procguard.process.health.events import HealthStatus
from procguard.process.health.monitor import ProcessMonitor
from procguard.process.manager import ProcessManager

__all__ = ["FailureHandler", "HealthStatus", "ProcessManager", "ProcessMonitor", "StateManager"]
__path__: list[str] = []  # Allows the submodules listed in procguard.aliases, such as core.monitor.
