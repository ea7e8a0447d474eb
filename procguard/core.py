"""Re-exports the components of the guard, ProcGuard's process supervisor."""

from __future__ import annotations

from procguard.guard.monitoring.monitor import ProcessMonitor
from procguard.guard.recovery.handler import FailureHandler
from procguard.guard.recovery.state import StateManager
from procguard.process.health.events import HealthStatus
from procguard.process.manager import ProcessManager

__all__ = ["FailureHandler", "HealthStatus", "ProcessManager", "ProcessMonitor", "StateManager"]
__path__: list[str] = []  # makes this module a package, so that aliases like core.monitor can be imported
