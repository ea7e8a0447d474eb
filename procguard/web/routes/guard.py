"""HTTP routes for monitoring and controlling the workers of a guard (the process supervisor)."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from functools import partial
from signal import SIGKILL
from typing import Annotated, Any, Literal

from fastapi import APIRouter, Header, Query, Response
from fastapi.responses import StreamingResponse
from pydantic import BaseModel, ConfigDict, Field

from procguard.errors import UsageError
from procguard.guard.control.api import EVENTS_COUNT_MAX, GuardApi, dispatch_request, unknown_worker_message
from procguard.guard.control.protocol import Request
from procguard.guard.control.snapshot import GuardSnapshot, WorkerSnapshot
from procguard.system.signals import signal_number
from procguard.web.api_errors import ApiError
from procguard.web.event_stream import EventStream
from procguard.web.json_answer import json_answer
from procguard.web.pools import Pools
from procguard.web.snapshots import Snapshots


class Verb(str, Enum):
    """A worker command."""

    START = "start"
    STOP = "stop"
    RESTART = "restart"
    KILL = "kill"


class Command(BaseModel):
    """A command for one worker.

    - `stop` leaves the worker stopped. With `force: true`, it sends SIGKILL immediately.
    - `kill` sends `signal`. The guard treats the exit as a crash and recovers the worker. To leave the worker
      stopped after SIGKILL, set `restart: false`.
    """

    model_config = ConfigDict(extra="forbid")

    command: Verb
    force: bool = False
    signal: Annotated[str, Field(max_length=20)] = "SIGKILL"
    restart: bool = True


class ManyCommand(Command):
    """A command for several workers, or for all."""

    workers: Annotated[list[str], Field(min_length=1, max_length=10_000)] | Literal["all"]


class CommandOutcome(BaseModel):
    """`ok` is true if the command succeeded. `changed` is true if it changed the worker's state."""

    worker_id: str
    command: Verb
    ok: bool
    changed: bool


class GuardRoutes:
    """The guard's routes. Use them only on the server's event loop."""

    def __init__(self, guard: GuardApi, snapshots: Snapshots, stream: EventStream, pools: Pools) -> None:
        self._guard = guard
        self._snapshots = snapshots
        self._stream = stream
        self._pools = pools

    def router(self) -> APIRouter:
        router = APIRouter(prefix="/api", tags=["guard"])
        router.get("/workers", response_model=GuardSnapshot)(self.workers)
        router.get("/workers/{worker_id}", response_model=WorkerSnapshot)(self.worker)
        router.post("/workers/{worker_id}/command")(self.command)
        router.post("/command")(self.command_many)
        router.get("/tasks")(self.tasks)
        router.get("/events", response_class=StreamingResponse, responses=_EVENTS)(self.events)
        return router

    async def workers(self) -> Response:
        """Get the status of the guard, its workers, and any running recovery."""
        return json_answer(await self._snapshots.get())

    async def worker(self, worker_id: str) -> Response:
        """Get the status of one worker."""
        check_workers(self._guard, [worker_id])
        for worker in (await self._snapshots.get()).workers:
            if worker.worker_id == worker_id:
                return json_answer(worker)
        raise ApiError(404, f"worker {worker_id} was just added or removed", remedy="try again")

    async def command(self, worker_id: str, command: Command) -> CommandOutcome:
        """Start, stop, restart, or kill a worker. `start` and `stop` are idempotent."""
        return (await self._command([worker_id], command))[worker_id]

    async def command_many(self, command: ManyCommand) -> dict[str, CommandOutcome]:
        """Start, stop, restart or kill several workers, or all."""
        ids = list(self._guard.worker_ids()) if command.workers == "all" else command.workers
        return await self._command(ids, command)

    async def tasks(self) -> dict[str, Any]:
        """List assigned and queued tasks."""
        return dict(await self._pools.read(self._guard.tasks))

    async def events(
        self,
        last_event_id: Annotated[str, Header(max_length=100)] = "",
        count: Annotated[int, Query(ge=0, le=EVENTS_COUNT_MAX)] = 100,
        status: bool = False,
    ) -> StreamingResponse:
        """Stream server-sent events, starting with the last `count` or those after `Last-Event-ID`.

        With `status`, the stream also includes the status of all workers and every change to it.
        """
        if self._stream.is_full:
            raise ApiError(
                503, "too many open event streams", remedy="close a dashboard tab, or try again later"
            )
        chunks = self._stream.read(last_event_id, count, status)
        headers = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
        return StreamingResponse(chunks, media_type="text/event-stream", headers=headers)

    async def _command(self, ids: Sequence[str], command: Command) -> dict[str, CommandOutcome]:
        check_workers(self._guard, ids)
        outcome = await self._pools.command(partial(self._perform, ids, command))
        self._snapshots.invalidate()
        return outcome

    def _perform(self, ids: Sequence[str], command: Command) -> dict[str, CommandOutcome]:
        """Execute a command through the guard's control API, and return each worker's outcome.

        Runs on a pool thread, because a command may block until a worker stops.
        """
        verb = command.command
        arguments: dict[str, Any] = {"ids": list(ids)}
        # The guard recovers a killed worker, so a kill without a restart is a forced stop.
        if not command.restart and verb is not Verb.STOP:
            if verb is not Verb.KILL or signal_number(command.signal, "signal") != SIGKILL:
                raise UsageError("restart: false requires the kill command with SIGKILL; use stop instead")
            verb = Verb.STOP
        unchanged: set[str] = set()
        if verb in (Verb.START, Verb.STOP):
            should_run = verb is Verb.START
            for worker in self._guard.status().workers:
                is_running = worker.pid is not None
                if is_running == should_run:
                    unchanged.add(worker.worker_id)
        if verb is Verb.STOP:
            arguments["force"] = command.force or command.command is Verb.KILL
        elif verb is Verb.KILL:
            arguments["signal"] = command.signal
        done = dispatch_request(self._guard, Request(verb.value, arguments)) if ids else {}
        return {
            worker_id: CommandOutcome(
                worker_id=worker_id, command=command.command, ok=ok, changed=ok and worker_id not in unchanged
            )
            for worker_id, ok in done.items()
        }


_EVENTS: dict[int | str, dict[str, Any]] = {
    200: {
        "content": {"text/event-stream": {"schema": {"type": "string"}}},
        "description": "`happened`, `status`",
    }
}


def check_workers(guard: GuardApi, worker_ids: Sequence[str]) -> None:
    """Raise a 404 ``ApiError`` if any worker ID is unknown. The error suggests similar IDs."""
    known_ids = guard.worker_ids()
    known = set(known_ids)
    if unknown := [worker_id for worker_id in worker_ids if worker_id not in known]:
        what, _, remedy = unknown_worker_message(unknown[0], known_ids).partition("; ")
        raise ApiError(404, what, "unknown worker ID", remedy)
