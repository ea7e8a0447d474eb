"""HTTP routes that show the status of the lighthouse (the quorum server) and evict replicas.

The status is cached, so that the load on the lighthouse does not grow with the number of HTTP clients.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated, Any, NamedTuple

from fastapi import APIRouter, Response
from pydantic import BaseModel, ConfigDict, Field

from procguard.admin.commands import OPERATOR_KEY_HINT, kill_replica
from procguard.admin.query import Target, as_json, ask
from procguard.env import parse_name
from procguard.errors import LighthouseError, LighthouseRejected, UsageError
from procguard.web.accounts import with_account
from procguard.web.api_errors import ApiError, as_api_error
from procguard.web.json_answer import json_answer
from procguard.web.pools import Pools
from procguard.web.snapshots import Cached
from procguard.wire.snapshot_messages import JobView, Snapshot

CACHE_TTL_S = 0.5
TIMEOUT_S = 2.0
KILL_TIMEOUT_S = 10.0
NOT_CONFIGURED = "no lighthouse is configured; set web.lighthouse or PROCGUARD_LIGHTHOUSE"


class LighthouseAnswer(BaseModel):
    """The lighthouse status in the format of `procguard status --json`, or the reason it is unavailable."""

    address: str
    reachable: bool
    error: str
    snapshot: dict[str, Any] | None
    job: dict[str, Any] | None = Field(None, description="The job of `procguard-run`, if not in `snapshot`.")


class KillRequest(BaseModel):
    """The replica to evict. `job_id` is optional if the replica ID is unambiguous."""

    model_config = ConfigDict(extra="forbid")

    replica_id: Annotated[str, Field(min_length=1, max_length=255)]
    job_id: Annotated[str, Field(max_length=255)] = ""


class ReplicaKilled(BaseModel):
    """The evicted replica. `incarnation` changes each time that a replica rejoins the job."""

    job_id: str
    replica_id: str
    incarnation: str


class SnapshotResult(NamedTuple):
    """The lighthouse's status, or None and an error message."""

    snapshot: Snapshot | None
    error: str
    job: JobView | None = None
    """A launcher's job that the snapshot lacks. The subclass ``job.JobRoutes`` sets it."""


def events_stub_router() -> APIRouter:
    """Return an ``/api/events`` stub for a server that supervises no workers.

    The stub responds with HTTP 204, which stops browsers from reconnecting to the event stream.
    """
    router = APIRouter(prefix="/api", tags=["lighthouse"])

    @router.get("/events", status_code=204)
    async def events() -> None:
        """Return 204, because a standalone lighthouse has no worker events."""

    return router


class LighthouseRoutes:
    """The routes of one lighthouse. Call these methods only on the server's event loop."""

    def __init__(self, target: Target | None, pools: Pools) -> None:
        self._target = target
        self._pools = pools
        self._cached = Cached(self._fetch, CACHE_TTL_S)

    def router(self) -> APIRouter:
        router = APIRouter(prefix="/api", tags=["lighthouse"])
        router.get("/lighthouse", response_model=LighthouseAnswer)(self.lighthouse)
        router.post("/lighthouse/kill")(self.kill)
        return router

    @property
    def is_configured(self) -> bool:
        return self._target is not None

    async def snapshot_result(self) -> SnapshotResult:
        return await self._cached.get()

    async def lighthouse(self) -> Response:
        """Get the lighthouse's members, quorum, failure notifications, and incidents."""
        snapshot, error, job = await self.snapshot_result()
        answer: dict[str, Any] = {
            "address": str(self._target.address) if self._target else "",
            "reachable": snapshot is not None,
            "error": error,
            "snapshot": as_json(snapshot) if snapshot is not None else None,
        }
        if job:
            answer["job"] = as_json(job)
        return json_answer(answer)

    async def kill(self, request: KillRequest) -> ReplicaKilled:
        """Evict a replica, like `procguard kill`. Its process is not signaled."""
        target = self._target_for_commands()
        name = parse_name(request.replica_id)
        job = parse_name(request.job_id) if request.job_id else ""
        try:
            job_id, member = await self._pools.command(
                partial(kill_replica, target, name, job, KILL_TIMEOUT_S)
            )
        except LighthouseRejected as error:
            raise as_api_error(error, 403) from None
        except UsageError as error:
            raise as_api_error(error, 404) from None
        self._cached.invalidate()
        return ReplicaKilled(job_id=job_id, replica_id=name, incarnation=str(member.incarnation))

    def _target_for_commands(self) -> Target:
        """Return the lighthouse to which this server may send commands."""
        if self._target is None:
            raise as_api_error(UsageError(NOT_CONFIGURED), 409)
        if self._target.keys is None:
            raise ApiError(
                403, "this server has no operator key", remedy=f"evicting a replica {OPERATOR_KEY_HINT}"
            )
        return self._target

    async def _fetch(self) -> SnapshotResult:
        if self._target is None:
            return SnapshotResult(None, NOT_CONFIGURED)
        try:
            snapshot = await self._pools.run_io(partial(ask, self._target, "", TIMEOUT_S))
        except LighthouseError as error:
            return SnapshotResult(None, str(error))
        # Prefer each launcher's own figures to the lighthouse's estimates, so that they match its report.
        return SnapshotResult(snapshot._replace(jobs=tuple(map(with_account, snapshot.jobs))), "")
