"""The trainings in a job's checkpoint directory, each with its own subdirectory and identity."""

from __future__ import annotations

import re

import msgspec

from procguard.snapshots.storage.locations import Location, storage_at
from procguard.system.decoding import resolved

IDENTITY_FILE = ".procguard-training"
BYTES_MAX = 16 << 20
_NAME = re.compile(r"training-([1-9][0-9]{0,8})")


class Identity(msgspec.Struct):
    """What a training began with, as rank 0 saw it."""

    settings: dict[str, str]
    """Values as text, by name."""
    essential: list[str] = []
    """The names that describe the model's structure, its optimizer and the trial of a search."""
    adjustable: list[str] = []
    """The names that a user may edit between two launches of one training, such as its length."""
    ranks: int = 1
    launch: str = ""
    """The launch that ran the training last. It is empty without ``procguard-run``."""
    earlier_steps: int = 0
    """The steps of the job's earlier trainings."""


def directory_of(job: Location, number: int) -> Location:
    return job if number == 1 else job / f"training-{number}"


def training_numbers(job: Location) -> list[int]:
    """Return the numbers of a job's trainings, which always include 1. Raises ``OSError``."""
    matches = map(_NAME.fullmatch, storage_at(job).names())
    return sorted({1, *(int(match[1]) for match in matches if match)})


def read_identity(directory: Location) -> Identity | None:
    """Return None if the training has none, as with release c66d7425. Raises ``OSError``."""
    try:
        content = storage_at(directory).read(IDENTITY_FILE, BYTES_MAX)
        return msgspec.json.decode(content, type=resolved(Identity))
    except (FileNotFoundError, msgspec.DecodeError):
        return None


def write_identity(directory: Location, identity: Identity) -> None:
    storage_at(directory).put(IDENTITY_FILE, msgspec.json.encode(identity))
