"""The guard's fixtures for real processes."""

from __future__ import annotations

from tests.guard.conftest import heard, manager, nothing_left

__all__ = ["heard", "manager", "nothing_left"]
