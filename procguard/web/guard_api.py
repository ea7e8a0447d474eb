"""Checks what a request names before the guard is asked."""

from __future__ import annotations

from collections.abc import Sequence

from procguard.guard.control.api import GuardApi, unknown_worker
from procguard.web.api_errors import ApiError


def check_workers(guard: GuardApi, worker_ids: Sequence[str]) -> None:
    """Raise the ``ApiError`` for a worker that is not there, with the nearest names."""
    there = guard.worker_ids()
    known = set(there)
    if unknown := [worker_id for worker_id in worker_ids if worker_id not in known]:
        what, _, remedy = unknown_worker(unknown[0], there).partition("; ")
        raise ApiError(404, what, "unknown worker ID", remedy)
