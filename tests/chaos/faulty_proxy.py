"""A TCP proxy that can reset, delay or drop traffic while it is in use.

It simulates a firewall, a NAT that lost its connections, or an unplugged cable, and does not need root.
"""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress
from enum import Enum

CHUNK_BYTES = 1 << 16


class Fault(str, Enum):
    """A network fault that the proxy can inject."""

    CUT = "cut"
    """All existing and new connections are reset."""
    HELD = "held"
    """Data is held back until the fault is cleared."""
    LOST = "lost"
    """Data is silently dropped. Connections that lost data stay dead permanently."""
    NO_ANSWERS = "no answers"
    """Requests arrive, but responses are dropped. An affected connection never recovers."""


class FaultyProxy:
    """Forwards the local ``port`` to ``target_port``. ``fault`` may be set from any thread."""

    def __init__(self, target_port: int) -> None:
        self._target_port = target_port
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._fault: Fault | None = None
        self._passes = asyncio.Event()
        self._passes.set()
        self._writers: set[asyncio.StreamWriter] = set()
        self._server = self._call(asyncio.start_server(self._connected, "127.0.0.1", 0))
        self.port: int = self._server.sockets[0].getsockname()[1]

    @property
    def fault(self) -> Fault | None:
        """The active fault, or None."""
        return self._fault

    @fault.setter
    def fault(self, fault: Fault | None) -> None:
        self._call(self._set(fault))

    def close(self) -> None:
        """Reset all connections and stop the proxy."""
        self._call(self._end())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    # --- Code that runs on the event loop's thread ---

    def _call(self, coroutine):  # type: ignore[no-untyped-def]
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    async def _set(self, fault: Fault | None) -> None:
        self._fault = fault
        if fault is Fault.HELD:
            self._passes.clear()
        else:
            self._passes.set()
        if fault is Fault.CUT:
            self._cut()

    def _cut(self) -> None:
        for writer in list(self._writers):
            writer.transport.abort()

    async def _end(self) -> None:
        self._server.close()
        # Repeat, because the task of a newly accepted connection starts one loop iteration later
        for _ in range(3):
            self._cut()
            others = asyncio.all_tasks() - {asyncio.current_task()}
            for task in others:
                task.cancel()
            await asyncio.gather(*others, return_exceptions=True)
            await asyncio.sleep(0)

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        target = None
        try:
            if self._fault is Fault.CUT:
                return
            from_target, target = await asyncio.open_connection("127.0.0.1", self._target_port)
            self._writers.add(target)
            await asyncio.gather(
                self._pump(reader, target, is_answer=False), self._pump(from_target, writer, is_answer=True)
            )
        except (OSError, asyncio.CancelledError):
            pass  # the target is not listening, or the proxy is closing
        finally:
            for each in (writer, target):
                if each is not None:
                    self._writers.discard(each)
                    each.transport.abort()

    async def _pump(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_answer: bool
    ) -> None:
        """Forward one direction of a connection until the sender closes it."""
        is_dead = False
        while content := await reader.read(CHUNK_BYTES):
            await self._passes.wait()
            is_dead |= self._fault is Fault.LOST or (is_answer and self._fault is Fault.NO_ANSWERS)
            if not is_dead:
                writer.write(content)
                await writer.drain()
        await self._passes.wait()
        if is_dead or self._fault is Fault.LOST:
            await asyncio.Event().wait()  # never forward the EOF
        with suppress(OSError):
            writer.write_eof()
