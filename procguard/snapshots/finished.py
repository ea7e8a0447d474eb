"""Records that a job ended normally, as an empty file in its last checkpoint.

The manifest cannot hold this fact, because the last step may be published before the job is known to end.
"""

from __future__ import annotations

import logging

from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.format import Damaged

FINISHED = "finished"
ENDED_FILE = ".procguard-ended"
"""Holds the step at which the script last left its epoch loop early and then ran to its end.

``one_world.early_exit`` writes and reads this file. It is in the job's directory, not in a checkpoint.
"""

_log = logging.getLogger(__name__)


def mark_finished(directory: CheckpointDirectory, step: int) -> None:
    """Mark the newest checkpoint, if it is that of ``step``. A failure only logs a warning."""
    try:
        if directory.steps()[:1] == [step]:
            directory.storage.put(f"{directory.place_of(step)}/{FINISHED}", b"")
    except (OSError, Damaged) as error:
        _log.warning("Could not record in %s that the job has finished: %s", directory.path, error)


def has_finished(directory: CheckpointDirectory, step: int) -> bool:
    """Return whether a job ended normally with the checkpoint of ``step``. Raises ``OSError``."""
    try:
        return FINISHED in directory.storage.names(directory.place_of(step))
    except Damaged:
        return False
