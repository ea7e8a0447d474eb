"""Detects whether other processes are still writing a checkpoint, from changes to their staging files."""

from __future__ import annotations

import time
from collections.abc import Callable

from procguard.snapshots.directory import CheckpointDirectory

SAMPLE_FILES = 8
PAUSE_S_MIN = 0.02
PAUSE_S_MAX = 1.0


class WriterActivity:
    """Watches the staging files whose names are ``is_relevant``.

    Every rank may be waiting, and every rank may have a file. One active writer is reason enough to wait, so
    a poll examines all files only when a sample of them has stopped changing.
    """

    def __init__(
        self, directory: CheckpointDirectory, timeout_s: float, is_relevant: Callable[[str], bool]
    ) -> None:
        self._directory = directory
        self._timeout_s = timeout_s
        self._is_relevant = is_relevant
        self._began_at = time.monotonic()
        self._changed_at = self._began_at
        self._seen: dict[str, str | None] | None = None
        """Each file's version at the last poll, which a write changes. None for a file outside the sample."""

    def has_stopped(self) -> bool:
        """Poll, and return whether no file has changed for ``timeout_s``. The first poll returns False."""
        idle_s = time.monotonic() - self._changed_at
        limit = SAMPLE_FILES if idle_s < self._timeout_s / 4 else None
        before = self._seen
        found = self._directory.staging_versions(self._is_relevant, limit)
        self._seen = found
        if (
            before is None
            or before.keys() != found.keys()
            or any(version and before[name] not in (None, version) for name, version in found.items())
        ):
            self._changed_at = time.monotonic()
            return False
        # Only two polls that have both examined every file prove that none has changed.
        return idle_s > self._timeout_s and all(before.values())

    def pause(self) -> None:
        """Sleep until the next poll, which prolongs the wait by about a tenth at most."""
        waited_s = time.monotonic() - self._began_at
        time.sleep(PAUSE_S_MIN + min(waited_s / 10, self._timeout_s / 8, PAUSE_S_MAX))
