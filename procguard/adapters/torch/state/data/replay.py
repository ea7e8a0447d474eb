"""Repeats a training loop's ``iter`` and ``next`` calls, which returns its wrappers to their position.

Suppose that a wrapper's ``__iter__`` returns ``zip(a, forever(b))``, where the loader ``b`` has 4 batches.
After 7 batches, the saved *journal* has::

    epochs  = [8]        # the *requests* since the *origin*, the start of the epoch: 1 iter and 7 next
    counts  = [7, 4, 3]  # the batches of each *pass* (iteration): over a, over b, and over b again
    entries = [0, 2]     # the passes with a record in ``saved["loaders"]``. Pass 1 is over, or *spent*.

``DataPosition`` calls ``run_or_reload``. That restores the RNG state and the wrappers' attributes at the
origin, and makes the 8 requests again. As each pass begins, its loader's *tracker* gets the record or the
count, and yields dummies (*placeholders*) instead of loading the trained batches.

If the script hands the ``zip`` object itself to the loop, it exists before the origin and cannot start over.
Such a journal is *one-shot*: the replay gets one attempt, and continues after any requests that the restarted
script has already made.

A position from an older release has no journal, and neither has one that was converted for another number of
ranks (not ``is_exact``). Its origin is the start of the epoch, and it has one record per loader.
"""

from __future__ import annotations

import logging
from array import array
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from procguard.adapters.torch.state.attributes import empty_record
from procguard.adapters.torch.state.data import dispatch
from procguard.adapters.torch.state.data.journal import Journal
from procguard.adapters.torch.state.data.layers import Layers
from procguard.adapters.torch.state.data.origin import Origin
from procguard.adapters.torch.state.data.progress import ReplayProgress
from procguard.adapters.torch.state.data.records import (
    JournalRecord,
    LoaderRecord,
    PassRecord,
    PositionRecord,
    without_placeholders,
)
from procguard.adapters.torch.state.data.tracker import LoaderTracker, listening
from procguard.adapters.torch.state.rng import restore_generators
from procguard.containment import error_log
from procguard.containment.causes import is_unrelated_to_value
from procguard.system.logs import once_per_console

Iterate = Callable[[], Iterator[Any]]

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class Source(NamedTuple):
    """How the training loop calls ``iter``."""

    iterate: Iterate
    """Begins the resumed epoch."""
    iterate_earlier: Iterate
    """Begins an epoch between the origin and the resumed epoch."""
    begun: Iterator[Any] | None = None
    """The iterator of the restarted loop, if its ``iter`` call has already taken a batch."""


class Replay:
    """One return to a saved position. ``layers`` has the loaders and their wrappers.

    Attributes:
        origin: the origin whose journal counts the requests. Each attempt abandons it for a new one.
    """

    def __init__(self, origin: Origin, layers: Layers, source: Source) -> None:
        self.origin = origin
        self._layers = layers
        self._source = source

    def run_or_reload(self, saved: PositionRecord, loaders: Sequence[Any]) -> Iterator[Any]:
        """Replay in up to three attempts, and return the iterator of the resumed epoch.

        1. Replay with placeholders.
        2. If a wrapper raises on a placeholder, replay with real batches.
        3. If a sampler or an ``IterableDataset`` ends with another ``state_dict()`` than the saved one, call
           its ``load_state_dict`` first and replay again. This is the last resort, because a sampler that
           loads "continue at batch 7" would then be advanced by another 7 batches.
        """
        if "journal" in saved and saved["journal"]["is_one_shot"]:
            return self._run(saved)
        try:
            iterator = self._run(saved)
        except Exception as error:  # any error can come from code that reads the placeholders
            if not any(current["placeholders"] for current in _passes_in(saved)):
                raise
            if is_unrelated_to_value(error):
                error_log.record(error, "training", "the resume loads the skipped batches again")
            _log.warning(
                "Loading the %d skipped batches again, because code around the loader reads them (%r)",
                saved["batches"],
                error,
            )
            saved = {**saved, "loaders": list(map(without_placeholders, saved["loaders"]))}
            iterator = self._run(saved)
        differing = [
            tracker
            for tracker, record in self.resumed_passes()
            if saved["is_exact"] and _state_dict_differs(tracker, record)
        ]
        # If rank 0 broadcasts the batches, each fetch is a collective, so rank 0 decides for all.
        must_retry = dispatch.agreed(loaders, bool(differing))
        if not must_retry:
            return iterator
        for tracker in differing:
            # The next attempt first calls ``load_state_dict`` on this loader's stream and sampler.
            tracker.loads_iterated = True
        return self._run(saved)

    def begin_only(self, saved: PositionRecord) -> Iterator[Any]:
        """Begin the epoch of loaders that have loaded their own position."""
        bare: PositionRecord = {**saved, "batches": 0, "omitted": 0, "loaders": []}
        bare.pop("journal", None)
        return self._run(bare)

    def resumed_passes(self) -> list[tuple[LoaderTracker, LoaderRecord]]:
        entries = self.origin.journal.entries
        return [(entry.tracker, entry.resumed) for entry in entries if entry.resumed and not entry.ended]

    def has_other_passes(self, saved: PositionRecord) -> bool:
        """Return whether custom wrappers have taken other numbers of batches than before the restart."""
        if "journal" not in saved or saved["stateful"] or not (self._layers.is_custom and saved["batches"]):
            return False
        return list(self.origin.journal.counts) != list(saved["journal"]["counts"])

    def _run(self, saved: PositionRecord) -> Iterator[Any]:
        """Make one attempt at the replay, and return the iterator of the resumed epoch."""
        saved_journal = saved.get("journal") or Origin(self.origin.context).save(idle={})
        # What the restarted script, or the previous attempt, has done with the loaders.
        restarted = self.origin.journal
        done = self._requests_made(restarted) if saved_journal["is_one_shot"] else 0
        for tracker in restarted.trackers:
            tracker.rewind()
        if not done:  # otherwise, the wrappers are rightly past the origin
            self._layers.wrappers.apply(saved.get("wrappers_at_start", empty_record()))
        self.origin = self._restore_origin(saved, saved_journal)
        with listening(self.origin.pass_begins):
            # A *slot* is a wrapper's ``self.it = iter(loader)`` from before the origin.
            for slot in self.origin.slots:
                self._layers.fill(slot)
            if saved_journal["is_one_shot"]:
                self._reopen_passes(restarted, done)
        epochs = _requests_per_epoch(saved, saved_journal)
        iterator = self._repeat_requests(epochs, done, self._progress(saved, epochs))
        self._finish(saved, saved_journal)
        return iterator

    def _restore_origin(self, saved: PositionRecord, saved_journal: JournalRecord) -> Origin:
        """Restore the RNG state, and return an origin whose empty journal expects the saved passes."""
        if saved["rng"] is not None:
            restore_generators(saved["rng"], step=0)
        # ``turns`` has the RNG states and epoch numbers from which a running iterator has reshuffled.
        origin = Origin.of(
            self._layers,
            self.origin.context,
            is_one_shot=saved_journal["is_one_shot"],
            turns=saved_journal["turns"],
        )
        origin.slots = saved_journal["slots"]
        origin.is_truncated = saved_journal["is_truncated"]  # an inexact position stays inexact
        origin.journal.expect(_expected_passes(saved), merges_passes="journal" not in saved)
        return origin

    def _requests_made(self, restarted: Journal) -> int:
        """Return how many requests the restarted script has already repeated, as when it looks at a batch."""
        if self._source.begun is not None:
            return restarted.requests
        # An epoch with one request has only called ``iter``, which has consumed nothing.
        return sum(requests for requests in restarted.epochs if requests > 1)

    def _reopen_passes(self, restarted: Journal, done: int) -> None:
        """Turn the passes that the restarted script has begun into the first saved ones."""
        # If all requests are repeated, they begin their own passes again. That leaves those from before the
        # origin (``carried``), such as the pass over ``a`` that creating the ``zip`` has begun.
        passes = len(restarted.counts) if done else restarted.carried
        trackers = {entry.index: entry.tracker for entry in restarted.entries if entry.ended is None}
        for index, count in enumerate(restarted.counts[:passes]):
            if index in trackers and trackers[index].iterator() is not None:
                trackers[index].reopen(count)
            else:  # the pass is over, and only needs counting
                self.origin.journal.pass_was_repeated(count)
        self.origin.journal.take_stock()  # counts the batches that ``reopen`` has taken

    def _repeat_requests(self, epochs: list[int], done: int, progress: ReplayProgress) -> Iterator[Any]:
        """Make the given number of requests in each epoch, except for the first ``done`` overall."""
        journal = self.origin.journal
        journal.requests = done
        iterator = iter(()) if self._source.begun is None else self._source.begun
        first = 0
        for epoch, requests in enumerate(epochs, 1):
            iterate = self._source.iterate if epoch == len(epochs) else self._source.iterate_earlier
            for number in range(max(first, done), first + requests):
                with self.origin.request():
                    if number == first:
                        iterator = iterate()
                    else:
                        next(iterator, None)
                progress.update(number)
            first += requests
        journal.epochs = array("q", epochs)
        return iterator

    def _progress(self, saved: PositionRecord, epochs: list[int]) -> ReplayProgress:
        # A loader skips all its trained batches in one fetch, which shows its own progress.
        is_skipping = len(epochs) == 1 and any(current["skipped"] for current in _passes_in(saved))
        return ReplayProgress(0 if is_skipping else sum(epochs) - 1, self.origin.context.report_progress)

    def _finish(self, saved: PositionRecord, saved_journal: JournalRecord) -> None:
        """Leave the journal and the loaders as the saved job had them, for training and later snapshots."""
        journal = self.origin.journal
        journal.epochs[-1] += saved.get("omitted", 0)  # the saved job did make these requests
        journal.is_regular = saved_journal["is_regular"]
        for tracker in journal.trackers:
            tracker.end_replay()
        self._restore_idle(saved_journal["idle"])

    def _restore_idle(self, records: dict[int, LoaderRecord]) -> None:
        """Restore the loaders that have had no pass since the origin."""
        for index, record in records.items():
            tracker = self._layers.trackers.get(index)
            if tracker is not None and tracker not in self.origin.journal.trackers:
                # A hook or another loader may change the attributes before this loader's next pass.
                tracker.attributes.apply(record["attributes"])
                tracker.resume = {**record, "attributes": empty_record(), "first_batch": None}
                tracker.total = record["total"]


def _requests_per_epoch(saved: PositionRecord, saved_journal: JournalRecord) -> list[int]:
    """Return how many requests the replay makes in each epoch since the origin."""
    epochs = list(map(int, saved_journal["epochs"]))
    # The journal also counts a request after the last batch. A position without one has only the batches.
    epochs[-1] = max(epochs[-1], 1 + saved["batches"])
    # Accelerate's dispatcher needs only its first fetch and the latest ones again. See ``dispatch``.
    epochs[-1] -= saved.get("omitted", 0)
    return epochs


def _passes_in(saved: PositionRecord) -> list[PassRecord]:
    return [record["current_pass"] for record in saved["loaders"] if record["current_pass"] is not None]


def _expected_passes(saved: PositionRecord) -> list[LoaderRecord | int]:
    """Return the length of each spent pass, and the record of each other one, in the order of their start."""
    if "journal" not in saved:
        return list(saved["loaders"])
    entries = saved["journal"]["entries"]
    passes: list[LoaderRecord | int] = list(map(int, saved["journal"]["counts"]))
    for index, record in zip(entries, saved["loaders"], strict=False):
        passes[index] = record
    # Any further records were saved between two passes, and apply to their loader's next pass.
    return [*passes, *saved["loaders"][len(entries) :]]


def _state_dict_differs(tracker: LoaderTracker, record: LoaderRecord) -> bool:
    """Return whether the replay has left a stream or sampler with another state than the saved one."""
    # A *bookmark* is a stream's saved state, which was already verified when it was loaded.
    if record["current_pass"] is None or tracker.has_used_bookmark:
        return False
    return tracker.attributes.has_other_iterated_state(record["attributes"])
