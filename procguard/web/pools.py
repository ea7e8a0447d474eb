"""Thread pools that keep blocking calls off the web server's event loop.

In-memory reads, file I/O and commands use separate pools, so that a hung disk or a slow command cannot starve
status requests.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from procguard.web.api_errors import ApiError

T = TypeVar("T")

READ_THREADS = 4
FILE_THREADS = 8
COMMAND_THREADS = 32
PENDING_CALLS_MAX = 1_000
"""The limit on running and queued calls per pool."""


class _Pool:
    def __init__(self, name: str, count: int) -> None:
        self._threads = ThreadPoolExecutor(count, f"procguard-web-{name}")
        self._pending = 0
        self._name = name

    async def run(self, call: Callable[[], T]) -> T:
        if self._pending >= PENDING_CALLS_MAX:
            raise ApiError(503, f"too many {self._name} in progress", remedy="try again later")
        self._pending += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(self._threads, call)
        finally:
            self._pending -= 1

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)


class Pools:
    """The server's thread pools. Use them only from its event loop."""

    def __init__(self) -> None:
        self._reads = _Pool("reads", READ_THREADS)
        self._files = _Pool("file operations", FILE_THREADS)
        self._commands = _Pool("commands", COMMAND_THREADS)

    async def read(self, call: Callable[[], T]) -> T:
        """Run a quick call on in-memory state."""
        return await self._reads.run(call)

    async def run_io(self, call: Callable[[], T]) -> T:
        return await self._files.run(call)

    async def command(self, call: Callable[[], T]) -> T:
        """Run an operator command, such as stopping a worker, which may block for minutes."""
        return await self._commands.run(call)

    def close(self) -> None:
        """Cancel queued calls, and let running calls finish."""
        for pool in (self._reads, self._files, self._commands):
            pool.close()
