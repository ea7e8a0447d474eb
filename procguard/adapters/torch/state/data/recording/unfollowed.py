"""Detects a ``DataLoader`` iterator that the script reads across steps, and whose position is not saved.

A script may create ``extra = iter(other_loader)`` once, and call ``next(extra)`` in each step. A restart
begins that iterator again, so the job warns. An evaluation that begins and ends between two snapshots is
harmless. ``other_loaders`` calls the functions here.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any
from weakref import WeakKeyDictionary

from procguard.adapters.torch.internals import loaders
from procguard.adapters.torch.state.data.tracker import (
    LoaderTracker,
    is_in_request,
)
from procguard.containment.parts import WARNINGS
from procguard.env import TrainerSettings

_batches_read = WeakKeyDictionary[Any, int | None]()
"""How far each iterator of the script was at the latest snapshot. None if its pass began after that."""


def watch_existing() -> None:
    """Watch the iterators that were created before ``DataLoader.__iter__`` was patched."""
    if not TrainerSettings.read().restart_count:  # the search would delay a restart, only to warn again
        _batches_read.update(dict.fromkeys(loaders.existing_iterators()))


@WARNINGS.function(even_if_off=True)
def pass_began(iterator: Any) -> None:
    """Watch a result of ``iter(loader)``, unless it serves the training loop or that loop's dataset."""
    if not loaders.is_iterator(iterator):
        return
    if is_in_request():
        _batches_read.pop(iterator, None)  # persistent workers reuse an iterator that may be watched
    else:
        _batches_read[iterator] = None


@WARNINGS.function(even_if_off=True)
def training_began() -> None:
    """Count this instant as a snapshot, so that the first real one can already warn."""
    for iterator in list(_batches_read):
        _batches_read[iterator] = loaders.batches_read(iterator)


def check_at_snapshot(saved: Collection[LoaderTracker]) -> bool:
    """Return whether an iterator from before the previous snapshot has advanced, and is not ``saved``."""
    for tracker in saved:
        if (iterator := tracker.iterator()) is not None:
            _batches_read.pop(iterator, None)
    has_advanced = False
    for iterator, before in list(_batches_read.items()):
        now = loaders.batches_read(iterator)
        _batches_read[iterator] = now
        if before is not None and now > before:
            has_advanced = True
    return has_advanced
