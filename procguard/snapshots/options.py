"""The checkpoint arguments that ``prepare``, the framework integrations and ``Checkpointer`` share."""

from __future__ import annotations

import os
import zlib
from dataclasses import dataclass, fields
from datetime import timedelta
from pathlib import Path
from typing import Any

from procguard.env import REHEARSAL, TrainerSettings
from procguard.errors import UsageError
from procguard.snapshots.layouts import MANIFEST
from procguard.snapshots.slots import SLOTS_MAX
from procguard.snapshots.storage.locations import BucketUrl, Location, locate

STOP_SIGNALS = ("SIGTERM", "SIGUSR1")


@dataclass(frozen=True)
class CheckpointOptions:
    """Validated checkpoint arguments. The constructor raises ``UsageError`` for an invalid value."""

    checkpoint_dir: Location
    checkpoint_every: int | timedelta = timedelta(minutes=10)
    keep_checkpoints: int = 3
    snapshot_every: int | None = None
    snapshot_buffers: int | None = None
    keep_every: int | timedelta | None = None

    def __post_init__(self) -> None:
        every = self.checkpoint_every
        if not _is_interval(every):
            raise UsageError(f"checkpoint_every is {every!r}; use a number of steps or a positive timedelta")
        if not _is_count(self.keep_checkpoints, 1):
            raise UsageError(f"keep_checkpoints is {self.keep_checkpoints!r}; use an integer of at least 1")
        if self.snapshot_every is not None and not _is_count(self.snapshot_every, 1):
            raise UsageError(
                f"snapshot_every is {self.snapshot_every!r}; use a number of steps, or None to adapt it"
            )
        if self.keep_every is not None and not _is_interval(self.keep_every):
            raise UsageError(
                f"keep_every is {self.keep_every!r}; use a number of steps, a positive timedelta, or None"
            )
        buffers = self.snapshot_buffers
        if buffers is not None and not (_is_count(buffers, 0) and buffers <= SLOTS_MAX):
            raise UsageError(
                f"snapshot_buffers is {buffers!r}; use an integer from 0 to {SLOTS_MAX}, or None"
            )

    @classmethod
    def pop_from(cls, arguments: dict[str, Any]) -> CheckpointOptions | None:
        """Pop the checkpoint options from a dict of keyword arguments. Returns None if none is set.

        An option that ``procguard-run`` also has defaults to the launcher's value.
        """
        settings = TrainerSettings.read()
        values = {option.name: arguments.pop(option.name, None) for option in fields(cls)}
        given = {name: value for name, value in values.items() if value is not None}
        if (directory := given.pop("checkpoint_dir", settings.checkpoint_dir)) is None:
            if given:
                raise UsageError(f"{next(iter(given))} requires checkpoint_dir; pass a directory")
            return None
        defaults = {
            "checkpoint_every": settings.checkpoint_every,
            "keep_checkpoints": settings.keep_checkpoints,
            "keep_every": settings.keep_every,
        }
        given = {name: value for name, value in defaults.items() if value is not None} | given
        name = os.fspath(directory) if isinstance(directory, (str, os.PathLike)) else None
        if not isinstance(name, str) or not name or "\0" in name:
            raise UsageError(
                f"checkpoint_dir is {directory!r}; use the path of a mounted directory or a bucket's URL"
            )
        try:
            location = locate(_outside_of_real_job(name))
        except UsageError as error:
            raise UsageError(f"checkpoint_dir {error}") from None
        if isinstance(location, BucketUrl):
            return cls(location, **given)
        path = location.resolve()
        if os.path.exists(path / MANIFEST) and any(path.glob("*.distcp")):
            raise UsageError(f"checkpoint_dir {name!r} is a single checkpoint; pass {str(path.parent)!r}")
        return cls(path, **given)

    def num_buffers(self, survives_restart: bool) -> int:
        """Return how many buffers to allocate for snapshots.

        With ``snapshot_every``, a third buffer keeps snapshots on schedule while one is written to disk.
        Snapshots that do not survive a restart only stage checkpoints, which takes one buffer.
        """
        default = 2 if self.snapshot_every is None else 3
        wanted = default if self.snapshot_buffers is None else self.snapshot_buffers
        return wanted if survives_restart else min(wanted, 1)


def _outside_of_real_job(name: str) -> str:
    """In a rehearsal, replace a directory that the script has named by one of the rehearsal's own."""
    run = REHEARSAL.read(os.environ)
    if not isinstance(run, Path):
        return name
    path = name if "://" in name else os.path.realpath(name)
    if Path(path).is_relative_to(run):
        return name
    return str(run / "checkpoints" / f"{zlib.crc32(os.fsencode(path)):08x}")


def _is_count(value: Any, least: int) -> bool:
    return type(value) is int and value >= least


def _is_interval(value: Any) -> bool:
    return value > timedelta(0) if isinstance(value, timedelta) else _is_count(value, 1)
