"""Re-exports the fixtures that run real worker processes."""

from __future__ import annotations

from tests.guard.conftest import event_recorder, manager, no_leaked_processes

__all__ = ["event_recorder", "manager", "no_leaked_processes"]
