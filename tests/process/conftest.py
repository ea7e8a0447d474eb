"""Re-exports the fixtures that run real worker processes."""

from __future__ import annotations

from tests.guard.conftest import heard, manager, no_leaked_processes

__all__ = ["heard", "manager", "no_leaked_processes"]
