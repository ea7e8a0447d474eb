"""Makes an earlier checkpoint the newest one, by setting aside everything that came after it.

A launch resumes from the newest checkpoint, so that one is set aside last. An interrupted rewind therefore
never makes a training resume from a step between the two.

To *set aside* is to rename, so that no job reads or deletes the file. A *training* is one of a script's calls
of a trainer, and has its own directory.
"""

from __future__ import annotations

import time
from contextlib import suppress
from uuid import uuid4

from procguard.snapshots.directory.publishing import CheckpointDirectory
from procguard.snapshots.finished import ENDED_FILE
from procguard.snapshots.storage.interface import Storage
from procguard.snapshots.trainings.files import BYTES_MAX, IDENTITY_FILE
from procguard.snapshots.trainings.kept_files import BEST_MODEL, KeptFiles

REWIND_FILE = ".procguard-rewind"
"""Holds a random ID of the job's latest rewind, by which experiment trackers learn that steps will differ."""
NAN_FILE = ".procguard-nan"


def new_label() -> str:
    """Return the text by which the files that one rewind sets aside differ from those of another."""
    return time.strftime("rewound-%Y%m%dT%H%M%SZ", time.gmtime())


def rewind_training(directory: CheckpointDirectory, step: int, label: str) -> list[int]:
    """Set aside one training's state after ``step``. Returns the steps of those checkpoints."""
    directory.set_aside_staged(step, label)  # the next launch would publish a complete one
    newer = sorted(stored for stored in directory.steps() if stored > step)
    if newer:
        for name in _records_after(directory.storage, step):
            if name.startswith(BEST_MODEL):  # the next end of the training replaces these weights
                kept = name.removesuffix(".json")
                KeptFiles(directory.path, kept).duplicate(f"{kept}.{label}")
            _set_aside_file(directory.storage, name, label)
    for stored in newer:
        directory.set_aside(stored, label)
    return newer


def reset_training(directory: CheckpointDirectory, label: str) -> list[int]:
    """Set aside all of a later training, which may have begun with the weights of the rewound one."""
    steps = rewind_training(directory, -1, label)
    _set_aside_file(directory.storage, IDENTITY_FILE, label)
    return steps


def record_rewind(job: Storage) -> None:
    job.put(REWIND_FILE, uuid4().hex.encode())


def latest_rewind(job: Storage) -> str:
    """Return the ID of the job's latest rewind, or an empty string."""
    with suppress(FileNotFoundError):
        return job.read(REWIND_FILE, 64).decode(errors="replace")
    return ""


def _records_after(storage: Storage, step: int) -> list[str]:
    """Return the small files that describe how the abandoned steps went.

    They list the kept best models, and record the step at which the script stopped early, and the latest NaN.
    """
    names = [name for name in storage.names() if name.startswith(BEST_MODEL) and name.endswith(".json")]
    with suppress(FileNotFoundError):
        # A script that ended at ``step`` itself did so before the abandoned steps.
        if storage.read(ENDED_FILE, BYTES_MAX) != str(step).encode():
            names.append(ENDED_FILE)
    return [*names, NAN_FILE]


def _set_aside_file(storage: Storage, name: str, label: str) -> None:
    with suppress(FileNotFoundError):
        storage.put(f"{name}.{label}-{uuid4().hex[:8]}", storage.read(name, BYTES_MAX))
        storage.delete(name)
