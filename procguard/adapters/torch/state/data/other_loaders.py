"""Restores the persistent workers of loaders that the training loop does not read, such as for evaluation.

Take a validation loader with ``persistent_workers=True`` and random augmentation. Its workers are seeded in
its first *pass* (iteration), and their RNG state continues from one pass to the next.

1. The patched ``DataLoader.__iter__`` calls ``before_pass``. That registers the loader's *tracker*, which
   collects the workers' states, under a description such as "ImageFolder 32 50" (dataset, batch size,
   length).
2. A snapshot in epoch 3 calls ``save``, which stores the states after the second validation.
3. After a restart, ``load`` only keeps the records, because the loader may not exist yet.
4. At the third validation, ``before_pass`` finds the record by the description, and restores it. Loaders with
   the same description are matched in the order of their first passes.

A script may instead create a loader for each evaluation, which must get no record. A snapshot therefore omits
the loaders that the script has dropped. One that it still holds after a single pass is taken to be reused.
If the resumed script then replaces it, a warning follows.

The position inside such a pass is not saved. ``unfollowed`` detects a script that depends on it.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from contextlib import suppress
from functools import cache
from typing import Any, ClassVar

from torch.utils.data import DataLoader

from procguard.adapters.torch.state import rng
from procguard.adapters.torch.state.attributes import empty_record
from procguard.adapters.torch.state.data.recording import unfollowed
from procguard.adapters.torch.state.data.records import LoaderRecord, OtherLoadersRecord
from procguard.adapters.torch.state.data.tracker import (
    LoaderTracker,
    current_listener,
    listening,
    tracker_of,
)

_log = logging.getLogger(__name__)

_WAS_NOT_REUSED = (
    "The script has replaced a loader of %s, whose persistent workers the resume had restored. If it creates "
    "a loader for each evaluation, the job now draws other random numbers than it would have without the "
    "restart. Create that loader once, or remove persistent_workers=True."
)
_NEW_LOADER_PER_PASS = (None, None)
"""Saved if the script creates a loader for each evaluation. Each has new workers, so nothing is restored.
With two entries, ``save`` still sees several loaders after a resume."""


class OtherLoaders:
    """Follows the loaders from now until the next training begins."""

    current: ClassVar[OtherLoaders | None] = None

    def __init__(self) -> None:
        self._trackers: dict[str, list[LoaderTracker]] = {}
        self._pending: dict[str, list[LoaderRecord | None]] = {}
        """What a snapshot holds of the loaders that have had no pass since the resume."""
        self._reused: set[str] = set()
        """The descriptions under which one loader has had several passes."""
        self._assumed_reused: dict[str, LoaderTracker] = {}
        """The loaders that have got the record of a single pass, and have had only one pass since."""
        self._before_resume: dict[str, list[LoaderTracker]] = {}
        """The loaders that the restarted script has read on its way to the saved position."""
        self._first_generators: dict[LoaderTracker, int] = {}
        """A checksum of each loader's own RNGs before its first pass."""
        self.has_unsaved_position = False
        """If set, ``position`` and ``script_loaders`` report that a resume is not exact."""
        watch_loaders()
        unfollowed.training_began()
        OtherLoaders.current = self

    def before_pass(self, loader: DataLoader[Any]) -> None:
        """Register a loader at its first pass. After a resume, give its tracker the matching record."""
        tracker = tracker_of(loader)
        name = _description_of(loader)
        trackers = self._trackers.setdefault(name, [])
        assumed = self._assumed_reused.pop(name, None)
        if tracker in trackers:
            self._reused.add(name)
            return
        if assumed is not None and assumed.loader() is None:
            _log.warning(_WAS_NOT_REUSED, type(loader.dataset).__name__)
        trackers.append(tracker)
        if tracker in self._before_resume.get(name, ()):
            self._reused.add(name)
        elif self._before_resume.get(name) and name not in self._reused:
            # The saved loader had a single pass, which another loader has already repeated.
            self._pending[name] = list(_NEW_LOADER_PER_PASS)
        record = self._pending[name].pop(0) if self._pending.get(name) else None
        self._first_generators[tracker] = tracker.checksum_of_generators()
        # ``total`` counts the batches of all passes. If it is the same, the restarted script has repeated
        # every pass, such as Lightning's sanity check, so the workers are in the saved state already.
        if record and record["total"] != tracker.total:
            self._restore(tracker, record)
            if name not in self._reused:
                self._assumed_reused[name] = tracker
            self._reused.add(name)
            if record["workers"] and record["workers"]["are_lost"]:
                tracker.report_lost_workers()

    def _restore(self, tracker: LoaderTracker, record: LoaderRecord) -> None:
        """Make the pass that is beginning start new workers from the saved states."""
        # The record's attributes are the loader's RNGs, as in ``DataLoader(generator=g)``. If only this
        # loader uses ``g``, it is now as it was before the saved job's first pass. Otherwise, its other user,
        # such as the training loader, has restored and advanced it, so the saved state is stale.
        shares_generator = record.get("first_generators") != self._first_generators[tracker]
        if shares_generator:
            record = {**record, "attributes": empty_record()}
        # The next restart must compare with the original checksum too.
        self._first_generators[tracker] = record.get("first_generators", 0)
        tracker.rewind()  # stops any workers that the restarted script has started
        tracker.resume = record
        tracker.total = record["total"]

    def forget(self, loader: Any) -> None:
        """Drop the record of a loader that a framework has replaced, or its successor would get it."""
        if not (isinstance(loader, DataLoader) and _has_persistent_workers(loader)):
            return
        tracker = tracker_of(loader)
        name = _description_of(loader)
        self._assumed_reused.pop(name, None)
        if tracker in self._before_resume.get(name, ()):
            self._before_resume[name].remove(tracker)
        if tracker in self._trackers.get(name, ()):
            self._trackers[name].remove(tracker)
        elif self._pending.get(name):
            self._pending[name].pop(0)

    def find_unsaved_positions(self, saved: Collection[LoaderTracker]) -> None:
        """Set ``has_unsaved_position`` if another iterator was read on both sides of a snapshot.

        Call at each snapshot, with the trackers of the training loaders.
        """
        if unfollowed.check_at_snapshot(saved):
            self.has_unsaved_position = True

    def save(self, except_for: Collection[LoaderTracker]) -> OtherLoadersRecord:
        records: dict[str, list[LoaderRecord | None]] = {}
        for name in sorted(self._trackers.keys() | self._pending.keys()):
            trackers = [tracker for tracker in self._trackers.get(name, ()) if tracker not in except_for]
            # A training loader whose ``iter`` ran before the loop was registered here too. ``DataPosition``
            # has since adopted (*carried over*) that pass.
            trackers = [tracker for tracker in trackers if not tracker.was_carried_over]
            pending = self._pending.get(name, [])
            held = [tracker for tracker in trackers if tracker.loader() is not None]
            is_only_loader = held == trackers and len(trackers) + len(pending) <= 1
            if name in self._reused or is_only_loader:
                records[name] = [*map(self._record_of, held), *pending]
            else:
                records[name] = list(_NEW_LOADER_PER_PASS)
        return OtherLoadersRecord(loaders=records, reused=sorted(self._reused))

    def load(self, record: OtherLoadersRecord) -> None:
        self._before_resume = self._trackers
        self._trackers = {}
        self._first_generators = {}
        self._reused = set(record["reused"])
        self._pending = {name: list(saved) for name, saved in record["loaders"].items()}

    def _record_of(self, tracker: LoaderTracker) -> LoaderRecord:
        record = tracker.save_between_passes(with_attributes=False)
        record["first_generators"] = self._first_generators[tracker]
        return record


def _has_persistent_workers(loader: DataLoader[Any]) -> bool:
    return bool(loader.persistent_workers and loader.num_workers)


def _description_of(loader: DataLoader[Any]) -> str:
    name = f"{type(loader.dataset).__name__} {loader.batch_size}"
    # A sampler may shuffle to count its batches.
    with suppress(TypeError, NotImplementedError), rng.preserved():
        name += f" {len(loader)}"
    return name


@cache
def watch_loaders() -> None:
    """Patch ``DataLoader.__iter__``, so that ``OtherLoaders`` sees each pass.

    Call this early. Workers that have started before it cannot be restored.
    """
    original = DataLoader.__iter__
    unfollowed.watch_existing()

    def begin_pass(loader: DataLoader[Any]) -> Any:
        # A pass is tracked if it begins inside ``listening``, as those of the training loop do.
        is_tracked_already = current_listener() is not None
        if is_tracked_already or not _has_persistent_workers(loader):
            return original(loader)
        if OtherLoaders.current is not None:
            OtherLoaders.current.before_pass(loader)
        with listening(lambda _: None):
            return original(loader)

    def iterate(loader: DataLoader[Any]) -> Any:
        iterator = begin_pass(loader)
        unfollowed.pass_began(iterator)
        return iterator

    DataLoader.__iter__ = iterate
