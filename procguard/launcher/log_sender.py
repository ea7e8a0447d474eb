"""Ships the worker's output to the guard: from the byte on that the guard does not have, at a bounded rate.

What has been rotated away before it could be sent is skipped, and said.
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
"""Until the next try when the guard has taken nothing: its disk may be full."""
REPORT_INTERVAL_S = 60.0
"""Between two warnings of what was skipped."""


class LogSender:
    """For one thread, which calls ``send`` again and again."""

    def __init__(self, manager: ProcessManager, worker_id: str, link: GuardLink) -> None:
        self._manager = manager
        self._worker_id = worker_id
        self._link = link
        self._ends: dict[str, int] = {}
        self._skipped_bytes = 0
        self._silent_until = -inf
        self.is_level = False
        """The guard has all that there was at the last look."""

    def registered(self, ends: Mapping[str, int]) -> None:
        """The guard has said, by stream, what it has. Where that is more than there is here, the log was
        begun anew since."""
        self._ends = dict(ends)
        for stream, end in ends.items():
            self._manager.advance_log(self._worker_id, stream, end)

    def send(self, launcher_id: str) -> float:
        """Send a part of each stream that has something new; returns the seconds to wait before the next one.

        Raises as ``GuardLink.post``.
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
