"""Caches and diffs status snapshots of the guard (the process supervisor) for the web server."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any, Generic, TypeVar

from procguard.guard.control.snapshot import GuardSnapshot
from procguard.web.json_answer import as_json

T = TypeVar("T")

STATUS_AGE_S_MAX = 0.25
"""How long a snapshot is cached. This bounds the load on the guard, however many clients poll."""


class Cached(Generic[T]):
    """Caches the result of ``fetch`` for ``age_s_max`` seconds. Use it only on the server's event loop."""

    def __init__(self, fetch: Callable[[], Awaitable[T]], age_s_max: float) -> None:
        self._fetch = fetch
        self._age_s_max = age_s_max
        self._future: asyncio.Future[T] | None = None
        self._fetched_at = 0.0

    async def get(self) -> T:
        """Return the cached value, fetching it if it has expired. Concurrent callers share one fetch."""
        answer = self._future
        now = time.monotonic()
        if answer is None or (answer.done() and now - self._fetched_at > self._age_s_max):
            answer = self._future = asyncio.ensure_future(self._fetch())
            self._fetched_at = now
        try:
            # A caller that is canceled must not cancel the fetch that the others share.
            return await asyncio.shield(answer)
        except Exception:
            if self._future is answer:
                self._future = None
            raise

    def invalidate(self) -> None:
        self._future = None


Snapshots = Cached[GuardSnapshot]


def diff_snapshots(before: GuardSnapshot, after: GuardSnapshot) -> bytes:
    """Return the differences as JSON: ``{"guard", "recovery", "workers": [changed], "removed": [ids]}``."""
    old = {worker.worker_id: worker for worker in before.workers}
    current_ids = {worker.worker_id for worker in after.workers}
    changed: dict[str, Any] = {
        "guard": after.guard,
        "recovery": after.recovery,
        "workers": [worker for worker in after.workers if old.get(worker.worker_id) != worker],
        "removed": [worker_id for worker_id in old if worker_id not in current_ids],
    }
    return as_json(changed)
