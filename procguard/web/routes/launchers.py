"""HTTP routes through which the guard (ProcGuard's process supervisor) manages workers on other machines.

A *launcher* (``procguard-worker``) runs one worker on a remote machine. It receives the guard's commands by
long polling the heartbeat route. A pending poll does not occupy a thread.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import Annotated, Literal

from fastapi import APIRouter, Query, Request, Response
from pydantic import BaseModel

from procguard.errors import UsageError
from procguard.guard.control.snapshot import WorkerSnapshot
from procguard.guard.remote.launchers import Launchers, RemoteWorkerView
from procguard.guard.remote.messages import (
    LOG_PART_BYTES_MAX,
    Heartbeat,
    HeartbeatAnswer,
    LauncherId,
    LogEnd,
    Registered,
    Registration,
    WorkerId,
)
from procguard.web.api_errors import as_api_error
from procguard.web.json_answer import json_answer
from procguard.web.pools import Pools
from procguard.web.snapshots import Snapshots


class RemoteWorker(RemoteWorkerView):
    """A remote worker and its launcher. Times are Unix seconds on the guard's clock."""

    worker: WorkerSnapshot | None


class RemoteWorkerList(BaseModel):
    """All remote workers."""

    workers: list[RemoteWorker]


class LauncherRoutes:
    """The routes that launchers call, and those that list and remove their workers.

    Call these methods only on the server's event loop, except for the thread-safe ``_on_command``.
    """

    def __init__(self, remote: Launchers, snapshots: Snapshots, pools: Pools) -> None:
        self._remote = remote
        self._snapshots = snapshots
        self._pools = pools
        self._loop: asyncio.AbstractEventLoop | None = None
        self._pending_polls: dict[str, asyncio.Future[None]] = {}
        """By worker ID. A new poll supersedes the previous one, which the launcher has abandoned."""

    def open(self, loop: asyncio.AbstractEventLoop) -> None:
        """Subscribe to new commands. Call this once the server's event loop is running."""
        self._loop = loop
        self._remote.on_command(self._on_command)

    def close(self) -> None:
        """Complete all pending long polls."""
        self._loop = None
        for worker_id in list(self._pending_polls):
            self._wake(worker_id)

    def router(self) -> APIRouter:
        router = APIRouter(prefix="/api", tags=["workers of other machines"])
        router.post("/workers/register")(self.register)
        router.post("/workers/{worker_id}/heartbeat", response_model=HeartbeatAnswer)(self.heartbeat)
        router.post("/workers/{worker_id}/logs/{stream}", openapi_extra=_BINARY_BODY_SCHEMA)(self.append_log)
        router.get("/remote-workers", response_model=RemoteWorkerList)(self.remote_workers)
        router.delete("/remote-workers/{worker_id}", status_code=204, response_model=None)(self.forget)
        return router

    async def register(self, registration: Registration) -> Registered:
        """Register a launcher and its worker. A launcher that receives HTTP 410 must register again."""
        answer = await self._pools.read(partial(self._remote.register, registration))
        self._snapshots.invalidate()
        return answer

    async def heartbeat(self, worker_id: WorkerId, heartbeat: Heartbeat) -> Response:
        """Accept a launcher's heartbeat. The response is held for up to `wait_s` until there is a command."""
        answer = self._remote.heartbeat(worker_id, heartbeat)
        if heartbeat.wait_s and not answer.commands and self._loop is not None:
            command = self._start_poll(worker_id, self._loop)
            # Check again, in case a command was queued before ``_start_poll`` began to watch for one.
            answer = self._remote.answer(worker_id, heartbeat.received)
            if not answer.commands:
                with suppress(asyncio.TimeoutError):
                    await asyncio.wait_for(command, heartbeat.wait_s)
                answer = self._remote.answer(worker_id, heartbeat.received)
        return Response(answer.model_dump_json(), media_type="application/json")

    async def append_log(
        self,
        worker_id: WorkerId,
        stream: Literal["stdout", "stderr"],
        request: Request,
        offset: Annotated[int, Query(ge=0, lt=1 << 61)],
        launcher_id: LauncherId,
    ) -> LogEnd:
        """Append raw worker output that starts at byte `offset`."""
        content = await request.body()
        assert len(content) <= LOG_PART_BYTES_MAX  # middleware has already rejected larger bodies
        call = partial(self._remote.append_log, worker_id, launcher_id, stream, offset, content)
        return LogEnd(end=await self._pools.run_io(call))

    async def remote_workers(self) -> Response:
        """List remote workers and their launchers."""
        views = await self._pools.read(self._remote.remote_workers)
        snapshots = {worker.worker_id: worker for worker in (await self._snapshots.get()).workers}
        workers = [{**dict(view), "worker": snapshots.get(view.worker_id)} for view in views]
        return json_answer({"workers": workers})

    async def forget(self, worker_id: str) -> None:
        """Remove a remote worker whose machine is permanently gone."""
        try:
            await self._pools.read(partial(self._remote.forget, worker_id))
        except UsageError as error:
            raise as_api_error(error, 404) from None
        self._snapshots.invalidate()

    def _start_poll(self, worker_id: str, loop: asyncio.AbstractEventLoop) -> asyncio.Future[None]:
        """Return a future that completes when a command arrives or the launcher polls again."""
        self._wake(worker_id)
        future = self._pending_polls[worker_id] = loop.create_future()

        def remove(done: asyncio.Future[None]) -> None:
            if self._pending_polls.get(worker_id) is done:
                del self._pending_polls[worker_id]

        future.add_done_callback(remove)
        return future

    def _on_command(self, worker_id: str) -> None:
        if self._loop is not None:
            with suppress(RuntimeError):  # raised if the event loop is closed
                self._loop.call_soon_threadsafe(self._wake, worker_id)

    def _wake(self, worker_id: str) -> None:
        future = self._pending_polls.pop(worker_id, None)
        if future is not None and not future.done():
            future.set_result(None)


_BINARY_BODY_SCHEMA = {
    "requestBody": {
        "required": True,
        "content": {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}},
    }
}
