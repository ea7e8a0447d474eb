"""Routes for monitoring systems: ``/healthz``, ``/readyz`` and ``/metrics``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal

from fastapi import APIRouter, Response
from prometheus_client import CONTENT_TYPE_LATEST
from pydantic import BaseModel

from procguard.guard.control.snapshot import GuardState
from procguard.web.api_errors import ApiError
from procguard.web.loss_counters import LossCounters
from procguard.web.metrics import render_metrics
from procguard.web.routes.lighthouse import LighthouseRoutes
from procguard.web.snapshots import Snapshots


class Healthy(BaseModel):
    """A successful probe."""

    status: Literal["ok"] = "ok"


class HealthRoutes:
    """The health routes of a guard (the process supervisor) or a standalone lighthouse (the quorum server).

    Args:
        snapshots: The guard's cached status, or None for a standalone lighthouse.
        has_started: Returns whether the guard has taken control of its workers. Some workers may not have
            started yet.
    """

    def __init__(
        self, snapshots: Snapshots | None, lighthouse: LighthouseRoutes, has_started: Callable[[], bool]
    ) -> None:
        self._snapshots = snapshots
        self._lighthouse = lighthouse
        self._has_started = has_started
        self._losses = LossCounters()

    def router(self) -> APIRouter:
        router = APIRouter(tags=["health"])
        router.get("/healthz")(self.healthz)
        router.get("/readyz")(self.readyz)
        text = {"text/plain": {"schema": {"type": "string"}}}
        router.get("/metrics", response_class=Response, responses={200: {"content": text}})(self.metrics)
        return router

    async def healthz(self) -> Healthy:
        """Liveness probe. Does not require a token."""
        return Healthy()

    async def readyz(self) -> Healthy:
        """Readiness probe. Returns 503 if not ready. An unauthorized request gets no response body.

        A guard (process supervisor) is ready while it supervises its workers. A server that runs without a
        guard is ready while it can reach the lighthouse (quorum server).
        """
        if self._snapshots is None:
            if error := (await self._lighthouse.snapshot_result()).error:
                raise ApiError(503, "the lighthouse is unreachable", error)
            return Healthy()
        if not self._has_started():
            raise ApiError(503, "the guard is starting", remedy="try again shortly")
        guard = (await self._snapshots.get()).guard
        if guard.state in (GuardState.GAVE_UP, GuardState.STOPPING):
            what = (
                "could not recover its workers" if guard.state == GuardState.GAVE_UP else "is shutting down"
            )
            raise ApiError(503, f"the guard {what}", guard.reason)
        return Healthy()

    async def metrics(self) -> Response:
        """Get metrics in Prometheus format."""
        guard = await self._snapshots.get() if self._snapshots else None
        snapshot, _, job = await self._lighthouse.snapshot_result()
        # A job can regain lost steps, but Prometheus would take a falling counter for a reset.
        if snapshot is not None:
            snapshot = snapshot._replace(jobs=tuple(map(self._losses.without_refunds, snapshot.jobs)))
        if job is not None:
            job = self._losses.without_refunds(job)
        text = render_metrics(guard, snapshot, has_lighthouse=self._lighthouse.is_configured, job=job)
        return Response(text, media_type=CONTENT_TYPE_LATEST)
