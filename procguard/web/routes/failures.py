"""HTTP routes for the worker failure reports that the guard (the process supervisor) records."""

from __future__ import annotations

from functools import partial
from typing import Annotated

from fastapi import APIRouter, Query, Response
from pydantic import BaseModel, ConfigDict

from procguard.errors import UsageError
from procguard.guard.control.api import GuardApi
from procguard.web.api_errors import as_api_error
from procguard.web.json_answer import json_answer
from procguard.web.pools import Pools

FAILURES_COUNT_MAX = 1_000


class Failure(BaseModel):
    """A worker failure. Use `id` to get the full report."""

    model_config = ConfigDict(extra="allow")

    id: str
    worker_id: str
    at: float
    text: str


class FailureRoutes:
    """Serves failure reports. They are stored on disk, so they are read in a thread pool."""

    def __init__(self, guard: GuardApi, pools: Pools) -> None:
        self._guard = guard
        self._pools = pools

    def router(self) -> APIRouter:
        router = APIRouter(prefix="/api/failures", tags=["failures"])
        router.get("", response_model=list[Failure])(self.failures)
        router.get("/{failure_id}", response_model=dict[str, object])(self.failure)
        return router

    async def failures(self, count: Annotated[int, Query(ge=0, le=FAILURES_COUNT_MAX)] = 100) -> Response:
        """List recent worker failures, newest first."""
        return json_answer(await self._pools.run_io(partial(self._guard.failures, count)))

    async def failure(self, failure_id: str) -> Response:
        """Get the full report of a failure."""
        try:
            return json_answer(await self._pools.run_io(partial(self._guard.failure, failure_id)))
        except UsageError as error:
            raise as_api_error(error, 404) from None
