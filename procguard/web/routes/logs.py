"""Routes that read the output of local and remote workers by byte offset."""

from __future__ import annotations

import asyncio
import codecs
from functools import partial
from typing import Annotated, Any, Literal

from fastapi import APIRouter, Header, Query, Response
from pydantic import BaseModel

from procguard.guard.control.api import GuardApi
from procguard.process.log_offsets import LogPart
from procguard.web.api_errors import ApiError
from procguard.web.json_answer import json_answer
from procguard.web.pools import Pools
from procguard.web.routes.guard import check_workers

PART_BYTES_MAX = 1 << 20
TAIL_BYTES = 1 << 16
FOLLOW_S_MAX = 60.0
FOLLOW_INTERVAL_S = 0.2
FOLLOWERS_COUNT_MAX = 500
_TEXT_MEDIA_TYPE = "text/plain; charset=utf-8"


class LogText(BaseModel):
    """A chunk of a log, starting at byte `offset`.

    To keep reading, pass `next_offset` as the next request's `offset`. `end` is the offset at which the log
    currently ends.
    """

    worker_id: str
    stream: str
    offset: int
    next_offset: int
    end: int
    text: str


class LogRoutes:
    """Reads logs on a thread pool, because the disk may be slow."""

    def __init__(self, guard: GuardApi, pools: Pools) -> None:
        self._guard = guard
        self._pools = pools
        self._followers = 0
        self._closing = asyncio.Event()

    def close(self) -> None:
        """Complete all requests that are waiting for output."""
        self._closing.set()

    def router(self) -> APIRouter:
        router = APIRouter(prefix="/api", tags=["logs"])
        answers: dict[int | str, dict[str, Any]] = {
            200: {"content": {_TEXT_MEDIA_TYPE: {"schema": {"type": "string"}}}}
        }
        for path in ("/workers/{worker_id}/logs", "/remote-workers/{worker_id}/logs"):
            router.get(path, response_model=LogText, responses=answers)(self.logs)
        return router

    async def logs(
        self,
        worker_id: str,
        stream: Literal["stdout", "stderr"] = "stdout",
        tail: Annotated[int, Query(ge=0, le=PART_BYTES_MAX)] = TAIL_BYTES,
        offset: Annotated[int | None, Query(ge=0, lt=1 << 62)] = None,
        limit: Annotated[int, Query(ge=1, le=PART_BYTES_MAX)] = PART_BYTES_MAX,
        follow: Annotated[float, Query(ge=0, le=FOLLOW_S_MAX, allow_inf_nan=False)] = 0.0,
        accept: Annotated[str, Header()] = "",
    ) -> Response:
        """Read worker output: the last `tail` bytes, or up to `limit` bytes from `offset`.

        `follow` waits up to that many seconds for new output. The response is text with the headers
        `X-Log-Offset` and `X-Log-End`, or JSON if the request has `Accept: application/json`.
        """
        check_workers(self._guard, [worker_id])
        count = tail if offset is None else limit
        read = partial(self._guard.read_log, worker_id, stream, offset, count)
        part = await self._pools.run_io(read)
        if follow and not part.content:
            part = await self._poll_for_output(
                partial(self._guard.read_log, worker_id, stream, part.end, limit), part, follow
            )
        if "application/json" in accept:
            return json_answer(as_text(worker_id, stream, part))
        headers = {"X-Log-Offset": str(part.offset), "X-Log-End": str(part.end), "Cache-Control": "no-store"}
        return Response(part.content, media_type=_TEXT_MEDIA_TYPE, headers=headers)

    async def _poll_for_output(self, read: partial[LogPart], part: LogPart, follow_s: float) -> LogPart:
        if self._followers >= FOLLOWERS_COUNT_MAX:
            raise ApiError(
                503, "too many clients are following logs", remedy="omit `follow`, or try again later"
            )
        until = asyncio.get_running_loop().time() + follow_s
        self._followers += 1
        try:
            while not part.content and (left_s := until - asyncio.get_running_loop().time()) > 0:
                try:
                    await asyncio.wait_for(self._closing.wait(), min(left_s, FOLLOW_INTERVAL_S))
                    break
                except asyncio.TimeoutError:
                    part = await self._pools.run_io(read)
        finally:
            self._followers -= 1
        return part


def as_text(worker_id: str, stream: str, part: LogPart) -> LogText:
    """Decode a chunk of a log, replacing invalid UTF-8.

    A multibyte character that is cut off at either end is dropped, unless that would leave the chunk empty.
    """
    content = part.content
    offset = part.offset
    if offset:
        whole = content.lstrip(bytes(range(0x80, 0xC0)))
        if whole and len(content) - len(whole) <= _CONTINUATION_BYTES_MAX:
            offset = offset + len(content) - len(whole)
            content = whole
    decoder = codecs.getincrementaldecoder("utf-8")("replace")
    text = decoder.decode(content)
    rest = len(decoder.getstate()[0])
    if rest == len(content):
        text = decoder.decode(b"", final=True)
        rest = 0
    next_offset = offset + len(content) - rest
    return LogText(
        worker_id=worker_id, stream=stream, offset=offset, next_offset=next_offset, end=part.end, text=text
    )


_CONTINUATION_BYTES_MAX = 3
