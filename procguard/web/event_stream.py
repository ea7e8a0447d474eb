"""Streams the events of the guard (the process supervisor) to HTTP clients as server-sent events (SSE).

One task polls the guard on behalf of all clients, and only while at least one is connected. A client that
falls behind is disconnected, and can resume from its last event ID.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from procguard.errors import ProcGuardError
from procguard.guard.control.api import EVENTS_COUNT_MAX, GuardApi
from procguard.guard.control.snapshot import GuardSnapshot
from procguard.web.json_answer import as_json
from procguard.web.pools import Pools
from procguard.web.snapshots import STATUS_AGE_S_MAX, Snapshots, diff_snapshots

POLL_INTERVAL_S = 0.1
KEEP_ALIVE_S = 15.0
"""The idle time after which an SSE comment is sent, to keep proxies connected and to detect dead clients."""
QUEUED_CHUNKS_MAX = 100
READERS_COUNT_MAX = 200


class _Reader:
    """One connected client, with its position in the events and the chunks that it has yet to receive."""

    def __init__(self, after_seq: int | None, replay_count: int, include_status: bool) -> None:
        self.after_seq = after_seq
        self.replay_count = replay_count
        self.include_status = include_status
        self.is_new = True
        self.has_status = False
        self.chunks: asyncio.Queue[bytes | None] = asyncio.Queue(QUEUED_CHUNKS_MAX + 1)

    def put(self, chunk: bytes) -> None:
        """Queue a chunk. If the queue is full, queue None instead, which disconnects the client."""
        if self.chunks.qsize() < QUEUED_CHUNKS_MAX:
            self.chunks.put_nowait(chunk)
        elif not self.chunks.full():
            self.chunks.put_nowait(None)


class EventStream:
    """Fans out the guard's events to the connected clients. Use it only on the server's event loop.

    Args:
        run_id: Changes whenever the guard restarts. Event IDs have the form ``<run_id>-<sequence number>``.
    """

    def __init__(self, guard: GuardApi, snapshots: Snapshots, pools: Pools, run_id: int) -> None:
        self._guard = guard
        self._snapshots = snapshots
        self._pools = pools
        self._run_id = run_id
        self._readers: set[_Reader] = set()
        self._poll_now = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._seq: int | None = None
        self._status: GuardSnapshot | None = None
        self._status_at = 0.0
        self.closed = False

    @property
    def is_full(self) -> bool:
        return len(self._readers) >= READERS_COUNT_MAX

    async def read(self, last_id: str, replay_count: int, include_status: bool) -> AsyncIterator[bytes]:
        """Replay past events, and then yield new ones as they occur.

        The replay starts after ``last_id``. If that ID is missing or malformed, the last ``replay_count``
        events are replayed. With ``include_status``, the stream also carries one full status snapshot,
        followed by diffs.
        """
        reader = _Reader(self._parse_event_id(last_id), replay_count, include_status)
        self._readers.add(reader)
        self._poll_now.set()
        if self._task is None:
            self._task = asyncio.create_task(self._run())
        try:
            yield b"retry: 1000\n\n"
            while not self.closed:
                try:
                    chunk = await asyncio.wait_for(reader.chunks.get(), KEEP_ALIVE_S)
                except asyncio.TimeoutError:
                    chunk = b": nothing new\n\n"
                if chunk is None:
                    return
                yield chunk
        finally:
            self._readers.discard(reader)

    def close(self) -> None:
        self.closed = True
        for reader in self._readers:
            while not reader.chunks.empty():
                reader.chunks.get_nowait()
            reader.chunks.put_nowait(None)
        if self._task is not None:
            self._task.cancel()

    def _parse_event_id(self, last_id: str) -> int | None:
        """Return the sequence number in an event ID, or None if the ID is malformed.

        An ID from before the guard restarted yields 0, so that the client replays from the beginning.
        """
        run_id, _, seq = last_id.partition("-")
        if not (run_id.isdecimal() and seq.isdecimal()):
            return None
        return int(seq[:18]) if run_id == str(self._run_id) else 0

    async def _run(self) -> None:
        try:
            while self._readers:
                with suppress(ProcGuardError):  # polling fails while the guard shuts down
                    await self._poll()
                with suppress(asyncio.TimeoutError):
                    await asyncio.wait_for(self._poll_now.wait(), POLL_INTERVAL_S)
                self._poll_now.clear()
        finally:
            self._task = self._seq = self._status = None

    async def _events(self, after_seq: int | None, count: int) -> Sequence[Mapping[str, Any]]:
        return await self._pools.read(partial(self._guard.events, after_seq, count))

    async def _poll(self) -> None:
        if self._seq is None:
            last = await self._events(None, 1)
            self._seq = last[-1]["seq"] if last else 0
        events = await self._events(self._seq, EVENTS_COUNT_MAX)
        chunk = b"".join(map(self._as_chunk, events))
        self._seq = events[-1]["seq"] if events else self._seq
        for reader in list(self._readers):
            if reader.is_new:
                reader.is_new = False
                missed = await self._events(
                    reader.after_seq, reader.replay_count if reader.after_seq is None else EVENTS_COUNT_MAX
                )
                # Events that have occurred since the shared read above come with the next poll.
                if old := b"".join(self._as_chunk(event) for event in missed if event["seq"] <= self._seq):
                    reader.put(old)
            elif chunk:
                reader.put(chunk)
        await self._poll_status()

    async def _poll_status(self) -> None:
        wanted = [reader for reader in self._readers if reader.include_status]
        is_due = time.monotonic() - self._status_at >= STATUS_AGE_S_MAX
        if not wanted or not (is_due or any(not reader.has_status for reader in wanted)):
            return
        before = self._status
        self._status = await self._snapshots.get()
        self._status_at = time.monotonic()
        change = b""
        if before is not None and before != self._status:
            change = _chunk("status", diff_snapshots(before, self._status))
        whole = b""
        for reader in wanted:
            if not reader.has_status:
                reader.has_status = True
                whole = whole or _chunk("status", as_json(self._status))
                reader.put(whole)
            elif change:
                reader.put(change)

    def _as_chunk(self, event: Mapping[str, Any]) -> bytes:
        return _chunk("happened", json.dumps(event).encode(), f"{self._run_id}-{event['seq']}")


def _chunk(kind: str, data: bytes, event_id: str = "") -> bytes:
    """Encode a server-sent event. ``data`` must be JSON on one line."""
    head = f"id: {event_id}\n" if event_id else ""
    return f"{head}event: {kind}\ndata: ".encode() + data + b"\n\n"
