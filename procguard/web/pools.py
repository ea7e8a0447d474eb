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

    async def __call__(self, call: Callable[[], T]) -> T:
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
        self.read = _Pool("reads", READ_THREADS)
        """Runs quick calls on in-memory state."""
        self.run_io = _Pool("file operations", FILE_THREADS)
        self.command = _Pool("commands", COMMAND_THREADS)
        """Runs operator commands, such as stopping a worker, which may block for minutes."""

    def close(self) -> None:
        """Cancel queued calls, and let running calls finish."""
        for pool in (self.read, self.run_io, self.command):
            pool.close()
