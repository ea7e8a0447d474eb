"""Collects how the script's trainings have ended, and updates their directories when the launcher exits."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress

from procguard.containment.parts import SNAPSHOTS
from procguard.errors import ProcGuardError
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.finished import ENDED_FILE
from procguard.snapshots.storage.locations import Location
from procguard.system.logs import once_per_console

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class Endings:
    """``SnapshotServer`` records the events, and ``SnapshotWriter`` calls ``write`` after its last save."""

    def __init__(self) -> None:
        self._finished_steps: dict[Location, int] = {}
        self._unconfirmed_ends: set[Location] = set()
        self._files: dict[tuple[Location, str], str] = {}
        self._has_succeeded = False

    def record_finish(self, path: Location, step: int) -> None:
        """Have ``write`` add the metadata for ``dcp.load``, which a large checkpoint lacks at first."""
        self._finished_steps[path] = step

    def record_early_exit(self, path: Location) -> None:
        """Have ``write`` delete ``ENDED_FILE``, unless ``record_success`` follows.

        If a script leaves its epoch loop with ``break``, as in early stopping, and then exits normally,
        rank 0 writes that file, which lets a new launch train further. It is valid only if all other ranks
        succeed too, because the relaunch of an interrupted job must not train again.
        """
        self._unconfirmed_ends.add(path)

    def write_on_success(self, path: Location, name: str, text: str) -> None:
        self._files[path, name] = text

    def record_success(self) -> None:
        self._has_succeeded = True
        self._unconfirmed_ends.clear()

    def write(self, on_progress: Callable[[], None]) -> None:
        for path in tuple(self._unconfirmed_ends):
            with suppress(OSError):
                CheckpointDirectory(path).storage.delete(ENDED_FILE)
        for (path, name), text in self._files.items() if self._has_succeeded else ():
            with suppress(OSError):
                CheckpointDirectory(path).storage.put(name, text.encode())
        for path, step in tuple(self._finished_steps.items()):
            _add_dcp_metadata(CheckpointDirectory(path), step, on_progress)


@SNAPSHOTS.function()
def _add_dcp_metadata(directory: CheckpointDirectory, step: int, on_progress: Callable[[], None]) -> None:
    try:
        if step in directory.steps() and directory.lacks_dcp_files(step):
            _log.warning("Adding the metadata for dcp.load to %s", directory.dir_of(step))
            directory.complete(step, lambda *_: on_progress())
    except (OSError, ProcGuardError) as error:
        _log.warning(
            "Could not add the metadata for dcp.load: %s. Run: procguard checkpoints complete %s",
            error,
            directory.path,
        )
