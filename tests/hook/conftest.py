"""The hook is tested in the workers of a real ``procguard-run``, so these tests use its fixtures."""

from __future__ import annotations

from tests.agent.conftest import no_leaked_processes, run

__all__ = ["no_leaked_processes", "run"]
