"""Validates the worker IDs in a request before it reaches the guard."""

from __future__ import annotations

from collections.abc import Sequence

from procguard.guard.control.api import GuardApi, unknown_worker
from procguard.web.api_errors import ApiError


def check_workers(guard: GuardApi, worker_ids: Sequence[str]) -> None:
    """Raise a 404 ``ApiError`` that suggests similar names if a worker does not exist."""
    there = guard.worker_ids()
    known = set(there)
    if unknown := [worker_id for worker_id in worker_ids if worker_id not in known]:
        what, _, remedy = unknown_worker(unknown[0], there).partition("; ")
        raise ApiError(404, what, "unknown worker ID", remedy)
