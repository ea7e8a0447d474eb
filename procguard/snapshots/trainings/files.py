"""Lists the directories of a job's trainings, and reads and writes their identities.

A script can run several *trainings*, such as the folds of a cross-validation. The first uses the job's
checkpoint directory, and the later ones use ``training-N`` in it. An *identity* records what one began with.
"""

from __future__ import annotations

import re

import msgspec

from procguard.snapshots.layouts import STAGING
from procguard.snapshots.storage.locations import Location, canonical, locate, storage_at
from procguard.snapshots.trainings.identity import Identity
from procguard.system.decoding import resolved

IDENTITY_FILE = ".procguard-training"
BYTES_MAX = 16 << 20
_NAME = re.compile(r"training-([1-9][0-9]{0,8})")


def directory_of(job: Location, number: int) -> Location:
    return job if number == 1 else job / f"training-{number}"


def job_of(training: Location) -> tuple[Location, int]:
    """Return the directory of a training's job, and its number there. Raises ``OSError``."""
    parent, _, name = canonical(training).rpartition("/")
    if (match := _NAME.fullmatch(name)) and int(match[1]) > 1 and not parent.endswith(":/"):
        job = locate(parent or "/")
        if {IDENTITY_FILE, STAGING} & {*storage_at(job).names()}:  # a user may give whole jobs such names
            return job, int(match[1])
    return training, 1


def training_numbers(job: Location) -> list[int]:
    """Return the numbers of a job's trainings, which always include 1. Raises ``OSError``."""
    matches = map(_NAME.fullmatch, storage_at(job).names())
    return sorted({1, *(int(match[1]) for match in matches if match)})


def read_identity(directory: Location) -> Identity | None:
    """Return a training's identity, or None if it is missing or damaged. Raises ``OSError``."""
    try:
        content = storage_at(directory).read(IDENTITY_FILE, BYTES_MAX)
        return msgspec.json.decode(content, type=resolved(Identity))
    except (FileNotFoundError, msgspec.DecodeError):
        return None


def write_identity(directory: Location, identity: Identity) -> None:
    storage_at(directory).put(IDENTITY_FILE, msgspec.json.encode(identity))
