"""Restores the persistent workers of loaders that the training loop does not read, such as for evaluation.

Their RNG state continues from one *pass* (iteration) to the next, and the loader draws a seed only in its
first pass. The loaders of a restarted script are recognized by a description (the dataset's class, the batch
size and the length) and by the order of their first pass.

The position inside such a pass is not saved, so a job warns if the script reads one across snapshots.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from contextlib import suppress
from functools import cache
from typing import Any, ClassVar
from weakref import WeakKeyDictionary

from torch.utils.data import DataLoader

from procguard.adapters.torch.internals import loaders
from procguard.adapters.torch.state.attributes import empty_record
from procguard.adapters.torch.state.data.records import LoaderRecord, OtherLoadersRecord
from procguard.adapters.torch.state.data.tracker import (
    LoaderTracker,
    current_listener,
    is_in_request,
    listening,
    tracker_of,
)
from procguard.env import TrainerSettings
from procguard.system.logs import once_per_console

LOST_WORKERS = (
    "The RNG state of the workers of %s cannot be restored, so any random augmentation differs from a run "
    "without a restart. It can be for a plain DataLoader, unless that has persistent workers and the script "
    "leaves an evaluation or a stream early"
)

_batches_read = WeakKeyDictionary[Any, int | None]()
"""How far each iterator of the script was at the latest snapshot. None if its pass began after that."""

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class OtherLoaders:
    """Follows the loaders from now until the next training begins."""

    current: ClassVar[OtherLoaders | None] = None

    def __init__(self) -> None:
        self._trackers: dict[str, list[LoaderTracker]] = {}
        self._pending: dict[str, list[LoaderRecord | None]] = {}
        """What a snapshot holds of the loaders that have had no pass since the resume."""
        self._reused: set[str] = set()
        """The descriptions under which one loader has had several passes."""
        self._first_generators: dict[LoaderTracker, int] = {}
        """A checksum of each loader's own RNGs before its first pass."""
        self.has_unsaved_position = False
        watch_loaders()
        for iterator in list(_batches_read):
            _batches_read[iterator] = loaders.batches_read(iterator)
        OtherLoaders.current = self

    def before_pass(self, loader: DataLoader[Any]) -> None:
        """Register a loader at its first pass. After a resume, give its tracker the matching record."""
        name = f"{type(loader.dataset).__name__} {loader.batch_size}"
        tracker = tracker_of(loader)
        with suppress(TypeError):
            name += f" {len(loader)}"
        trackers = self._trackers.setdefault(name, [])
        if tracker in trackers:
            self._reused.add(name)
            return
        trackers.append(tracker)
        record = self._pending[name].pop(0) if self._pending.get(name) else None
        self._first_generators[tracker] = tracker.checksum_of_generators()
        # With the same total, the script has repeated every pass, such as Lightning's sanity check.
        if record and record["total"] != tracker.total:
            # A generator that has moved is shared, as with the training loader, which has restored it.
            if record.get("first_generators") != self._first_generators[tracker]:
                record = {**record, "attributes": empty_record()}
            self._first_generators[tracker] = record.get("first_generators", 0)
            tracker.rewind()
            tracker.resume = record
            tracker.total = record["total"]
            self._reused.add(name)
            if record["workers"] and record["workers"]["are_lost"]:
                _log.warning(LOST_WORKERS, f"a loader of {type(loader.dataset).__name__}")

    def find_unsaved_positions(self, saved: Collection[LoaderTracker]) -> None:
        """Set ``has_unsaved_position`` if another iterator was read on both sides of a snapshot.

        Call at each snapshot, with the trackers of the training loaders.
        """
        for tracker in saved:
            if (iterator := tracker.iterator()) is not None:
                _batches_read.pop(iterator, None)
        for iterator, before in list(_batches_read.items()):
            now = loaders.batches_read(iterator)
            _batches_read[iterator] = now
            if before is not None and now > before:
                self.has_unsaved_position = True

    def save(self, except_for: Collection[LoaderTracker]) -> OtherLoadersRecord:
        records: dict[str, list[LoaderRecord | None]] = {}
        for name in sorted(self._trackers.keys() | self._pending.keys()):
            trackers = [tracker for tracker in self._trackers.get(name, ()) if tracker not in except_for]
            # A training loader that begins its own pass looks like another loader until the loop reads it.
            trackers = [tracker for tracker in trackers if not tracker.was_carried_over]
            pending = self._pending.get(name, [])
            if name in self._reused or len(trackers) + len(pending) <= 1:
                records[name] = [*map(self._record_of, trackers), *pending]
            else:  # the script creates a loader for each pass
                # Each new loader has new workers, so nothing is restored. Two entries select this branch
                # after a resume too.
                records[name] = [None, None]
        return OtherLoadersRecord(loaders=records, reused=sorted(self._reused))

    def load(self, record: OtherLoadersRecord) -> None:
        self._trackers = {}
        self._first_generators = {}
        self._reused = set(record["reused"])
        self._pending = {name: list(saved) for name, saved in record["loaders"].items()}

    def _record_of(self, tracker: LoaderTracker) -> LoaderRecord:
        record = tracker.save_between_passes(with_attributes=False)
        record["first_generators"] = self._first_generators[tracker]
        return record


@cache
def watch_loaders() -> None:
    """Patch ``DataLoader.__iter__``, so that ``OtherLoaders`` sees each pass.

    Call this early. Workers that have started before it cannot be restored.
    """
    original = DataLoader.__iter__
    if not TrainerSettings.read().restart_count:  # the search would delay a restart, only to warn again
        _batches_read.update(dict.fromkeys(loaders.existing_iterators()))

    def begin_pass(loader: DataLoader[Any]) -> Any:
        # A *listener* is the callback under which ``tracker`` follows new passes. If there is one, the pass
        # belongs to the training loop. Otherwise, an empty listener turns the tracking on.
        if current_listener() or not (loader.persistent_workers and loader.num_workers):
            return original(loader)
        if OtherLoaders.current is not None:
            OtherLoaders.current.before_pass(loader)
        with listening(lambda _: None):
            return original(loader)

    def iterate(loader: DataLoader[Any]) -> Any:
        iterator = begin_pass(loader)
        if not loaders.is_iterator(iterator):
            return iterator
        if is_in_request():
            _batches_read.pop(iterator, None)  # persistent workers keep their iterator
        else:
            _batches_read[iterator] = None
        return iterator

    DataLoader.__iter__ = iterate
