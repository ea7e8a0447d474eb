"""Uploads the worker's output to the guard at a bounded rate, starting at the guard's end offset.

Output that is rotated out before it can be sent is skipped with a warning.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from math import inf
from urllib.parse import quote, urlencode

from procguard.launcher.guard_link import GuardLink
from procguard.process.manager import ProcessManager
from procguard.process.remote_messages import LogEnd

_log = logging.getLogger(__name__)

PART_BYTES = 256 << 10
LOOK_INTERVAL_S = 0.1
BYTES_PER_S_MAX = 16 << 20
FULL_PAUSE_S = 1.0
"""Retry delay when the guard accepted nothing, possibly because its disk is full."""
REPORT_INTERVAL_S = 60.0
"""Minimum interval between warnings about skipped output."""


class LogSender:
    """Uploads logs through repeated calls to ``send``. Not thread-safe."""

    def __init__(self, manager: ProcessManager, worker_id: str, link: GuardLink) -> None:
        self._manager = manager
        self._worker_id = worker_id
        self._link = link
        self._ends: dict[str, int] = {}
        self._skipped_bytes = 0
        self._silent_until = -inf
        self.is_level = False
        """Whether the last ``send`` found no backlog to continue with immediately."""

    def registered(self, ends: Mapping[str, int]) -> None:
        """Set the guard's end offset for each stream. One beyond the local end means the log was reset."""
        self._ends = dict(ends)
        for stream, end in ends.items():
            self._manager.advance_log(self._worker_id, stream, end)

    def send(self, launcher_id: str) -> float:
        """Send one chunk of each stream with new output, and return the seconds until the next call.

        Raises like ``GuardLink.post``.
        """
        pause_s, self.is_level = LOOK_INTERVAL_S, True
        for stream, offset in self._ends.items():
            part = self._manager.read_log(self._worker_id, stream, offset, PART_BYTES)
            if not part.content:
                continue
            self._skipped_bytes += part.offset - offset
            query = urlencode({"offset": part.offset, "launcher_id": launcher_id})
            answer = self._link.post(
                f"/api/workers/{quote(self._worker_id)}/logs/{stream}?{query}",
                part.content,
                LogEnd,
                content_type="application/octet-stream",
            )
            self._ends[stream] = answer.end
            if self._ends[stream] <= part.offset:
                pause_s = FULL_PAUSE_S
            elif self._ends[stream] < part.end:
                self.is_level = False
                pause_s = min(pause_s, len(part.content) / BYTES_PER_S_MAX)
        self._tell_skipped()
        return pause_s

    def _tell_skipped(self) -> None:
        now = time.monotonic()
        if self._skipped_bytes and now >= self._silent_until:
            _log.warning(
                "%s: %d bytes of output were rotated out before they could be sent to the guard",
                self._worker_id, self._skipped_bytes,
            )  # fmt: skip
            self._skipped_bytes, self._silent_until = 0, now + REPORT_INTERVAL_S
