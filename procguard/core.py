"""The guard's components: process management, health monitoring, recovery, and persistent state."""

from __future__ import annotations

from procguard.guard.health.events import HealthStatus
from procguard.guard.health.monitor import ProcessMonitor
from procguard.guard.process.manager import ProcessManager
from procguard.guard.recovery.handler import FailureHandler
from procguard.guard.recovery.state import StateManager

__all__ = ["FailureHandler", "HealthStatus", "ProcessManager", "ProcessMonitor", "StateManager"]
__path__: list[str] = []  # Allows the submodules listed in procguard.aliases, such as core.monitor.
