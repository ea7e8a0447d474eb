"""Rate-limited, resumable upload of a worker's stdout and stderr to its remote supervisor, the *guard*.

If log rotation deletes output before it is uploaded, that output is skipped with a warning.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from urllib.parse import quote, urlencode

from procguard.guard.remote.messages import LogEnd
from procguard.guard.remote_agent.guard_link import GuardLink
from procguard.process.manager import ProcessManager
from procguard.process.output.follower import LogFollower

CHUNK_BYTES = 256 << 10
POLL_INTERVAL_S = 0.1
BYTES_PER_S_MAX = 16 << 20
NO_PROGRESS_RETRY_S = 1.0
"""Retry delay when the guard stored none of a chunk, for example because its disk is full."""


class LogSender:
    """Uploads logs through repeated calls to ``send``. Not thread-safe."""

    def __init__(self, manager: ProcessManager, worker_id: str, link: GuardLink) -> None:
        self._manager = manager
        self._worker_id = worker_id
        self._link = link
        self._followers: dict[str, LogFollower] = {}
        self.can_send_more = False
        """Whether the last ``send`` made progress on a stream that still has a backlog."""

    def resume_from(self, ends: Mapping[str, int]) -> None:
        """Resume each stream's upload at ``ends[stream]``, the byte offset that the guard has reached.

        If a local log ends before that offset, assume that the log was recreated, and append all of it to the
        guard's copy.
        """
        for stream, end in ends.items():
            self._manager.advance_log(self._worker_id, stream, end)
            read = partial(self._manager.read_log, self._worker_id, stream)
            self._followers[stream] = LogFollower(f"{self._worker_id} {stream}", read, CHUNK_BYTES)
            self._followers[stream].offset = end

    def send(self, launcher_id: str) -> float:
        """Upload at most one chunk per stream, and return the seconds to wait before the next call.

        Errors from ``GuardLink.post`` propagate.
        """
        pause_s = POLL_INTERVAL_S
        self.can_send_more = False
        for stream, follower in self._followers.items():
            if not (content := follower.poll()):
                continue
            # ``poll`` has moved the read offset past this chunk. Move the offset back, so that the chunk is
            # read again if the upload fails.
            follower.offset -= len(content)
            offset = follower.offset
            query = urlencode({"offset": offset, "launcher_id": launcher_id})
            path = f"/api/workers/{quote(self._worker_id)}/logs/{stream}?{query}"
            follower.offset = self._link.post(
                path, content, LogEnd, content_type="application/octet-stream"
            ).end
            if follower.offset <= offset:
                pause_s = NO_PROGRESS_RETRY_S
            elif follower.offset < follower.end:
                self.can_send_more = True
                pause_s = min(pause_s, len(content) / BYTES_PER_S_MAX)
        return pause_s
