"""Handover markers: files with which a node announces that it is writing its snapshots to disk.

A node that leaves a job may hold the only copy of its shard. It creates its marker before the other nodes
learn that it has left, so that they wait for the shard instead of resuming from an older checkpoint.

``server.writer`` keeps the marker, and resuming workers call ``await_handovers``.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from uuid import uuid4

import msgspec

from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.layouts import STAGING
from procguard.snapshots.slots import NodeSnapshot
from procguard.system.decoding import resolved

STALL_S = 60.0
"""A write that makes no progress for this long is abandoned, by its node and by those that wait for it."""
REFRESH_S = 1.0
POLL_S = 0.1
MARKER_BYTES_MAX = 1 << 16


class Marker(msgspec.Struct, frozen=True):
    session: str
    """The ID of one start of the workers. The names of their snapshots and staging files contain it."""
    step: int
    ranks: tuple[int, ...]
    progress: int
    """Increases while the node writes. It is in the content because NFS caches modification times."""


class Handover:
    """This node's marker in one checkpoint directory. Failures are left for the write itself to report."""

    def __init__(self, directory: CheckpointDirectory) -> None:
        self._storage = directory.storage
        self._name = f"{STAGING}/handover-{uuid4().hex}.json"
        self._marker: Marker | None = None
        self._written_at = 0.0

    def announce(self, snapshot: NodeSnapshot) -> None:
        self._write(Marker(snapshot.session, snapshot.step, tuple(snapshot.by_rank), 0))

    def record_progress(self) -> None:
        if self._marker is not None and time.monotonic() - self._written_at > REFRESH_S:
            self._write(msgspec.structs.replace(self._marker, progress=self._marker.progress + 1))

    def close(self) -> None:
        if self._marker is not None:
            self._marker = None
            with suppress(OSError):
                self._storage.delete(self._name)

    def _write(self, marker: Marker) -> None:
        self._marker = marker
        self._written_at = time.monotonic()
        with suppress(OSError):
            self._storage.put(self._name, msgspec.json.encode(marker))


def markers(directory: CheckpointDirectory) -> dict[str, Marker]:
    """Return the current markers, and delete those of nodes that were lost long ago."""
    found = {}
    storage = directory.storage
    for entry in storage.entries(STAGING, "handover-"):
        if entry.name.endswith(".json"):
            path = f"{STAGING}/{entry.name}"
            with suppress(OSError, msgspec.DecodeError, ValueError, RecursionError):
                if time.time() - entry.modified > 10 * STALL_S:  # generous, because clocks differ
                    storage.delete(path)
                else:
                    found[path] = msgspec.json.decode(
                        storage.read(path, MARKER_BYTES_MAX), type=resolved(Marker)
                    )
    return found


def await_handovers(
    directory: CheckpointDirectory, is_needed: Callable[[Marker], bool], is_done: Callable[[], bool]
) -> bool:
    """Wait until ``is_done``, or until the needed markers are gone. Returns False if their writes stall."""
    seen = None
    changed_at = time.monotonic()
    while needed := {path: marker for path, marker in markers(directory).items() if is_needed(marker)}:
        if is_done():
            break
        files = directory.staging_versions(
            lambda name: any(marker.session in name for marker in needed.values())
        )
        if (needed, files) != seen:
            seen = (needed, files)
            changed_at = time.monotonic()
        elif time.monotonic() - changed_at > STALL_S:
            for path in needed:  # so that no later resume waits for them again
                directory.storage.delete(path)
            return False
        time.sleep(POLL_S)
    return True
