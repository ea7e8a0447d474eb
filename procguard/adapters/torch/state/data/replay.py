"""Repeats the requests of a saved journal, which returns every wrapper and generator to its position.

A *request* is one ``iter`` or ``next`` call of the training loop. The *journal* counts them from the
*origin*, usually the start of the epoch, and lists the *passes* (iterations over a ``DataLoader``) that they
began. A replay restores the state at the origin, and makes as many requests again. Each pass takes its saved
record, and yields dummies (*placeholders*) for the trained batches. Of a *spent* pass, which was over long
before, only the length is saved.

A journal is *one-shot* if an iterator such as a generator existed at the origin. That iterator cannot start
over, so the replay gets one attempt, and counts the requests that the restarted script has already made.

A *tracker* follows one ``DataLoader``, and produces its placeholders. The *layers* are the loaders and the
wrappers around them, and are *custom* if one is not a known framework's. A position is not ``is_exact`` if it
was converted for another number of ranks. Such a position has no journal, like one from an older release: its
origin is the start of the epoch, and it has one record per loader.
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
    LoaderRecord,
    PassRecord,
    PositionRecord,
    without_placeholders,
)
from procguard.adapters.torch.state.data.tracker import LoaderTracker, listening
from procguard.adapters.torch.state.rng import restore_generators
from procguard.system.logs import once_per_console

Iterate = Callable[[], Iterator[Any]]

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class Source(NamedTuple):
    """How a front end makes its requests."""

    iterate: Iterate
    """Begins the resumed epoch."""
    iterate_earlier: Iterate
    """Begins an epoch between the origin and the resumed epoch."""
    begun: Iterator[Any] | None = None
    """The iterator of the restarted loop, if its ``iter`` call has already taken a batch."""


class Replay:
    """One return to a saved position.

    Attributes:
        origin: at first the origin of the restarted loop, and then the origin of the saved job.
    """

    def __init__(self, origin: Origin, layers: Layers, source: Source) -> None:
        self.origin = origin
        self._layers = layers
        self._source = source

    def run_or_reload(self, saved: PositionRecord, loaders: Sequence[Any]) -> Iterator[Any]:
        """Replay, and return the iterator. If a wrapper fails on placeholders, retry with real batches."""
        if "journal" in saved and saved["journal"]["is_one_shot"]:
            return self._run(saved)
        try:
            iterator = self._run(saved)
        except Exception as error:  # any error can come from code that reads the placeholders
            if not any(current["placeholders"] for current in _passes_in(saved)):
                raise
            _log.warning(
                "Loading the %d skipped batches again, because code around the loader reads them (%r)",
                saved["batches"],
                error,
            )
            saved = {**saved, "loaders": list(map(without_placeholders, saved["loaders"]))}
            iterator = self._run(saved)
        # The declared state of a stream or sampler may be a position, from which the replay would go astray.
        # So it is used only if the replay has shown that the attributes are not enough.
        differing = [
            tracker
            for tracker, record in self.resumed_passes()
            if saved["is_exact"] and _has_gone_astray(tracker, record)
        ]
        # If rank 0 broadcasts the batches, each fetch is a collective, so all ranks retry or none does.
        if not dispatch.agreed(loaders, bool(differing)):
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
        record = saved.get("journal") or Origin(self.origin.context).save(idle={})
        restarted = self.origin.journal
        done = self._requests_made(restarted) if record["is_one_shot"] else 0
        for tracker in restarted.trackers:
            tracker.rewind()
        if not done:
            self._layers.wrappers.apply(saved.get("wrappers_at_start", empty_record()))
        if saved["rng"] is not None:
            restore_generators(saved["rng"], step=0)
        # ``turns`` has the RNG states and epoch numbers from which a running iterator has reshuffled.
        origin = self.origin = Origin.of(
            self._layers, self.origin.context, is_one_shot=record["is_one_shot"], turns=record["turns"]
        )
        origin.slots = record["slots"]
        origin.is_truncated = record["is_truncated"]
        origin.journal.expect(_expected_passes(saved), merges_passes="journal" not in saved)
        with listening(origin.pass_begins):
            # These attributes held the iterator of a pass that was under way at the origin.
            for slot in origin.slots:
                self._layers.fill(slot)
            if record["is_one_shot"]:
                # ``counts`` has one entry per pass. The first ``carried`` passes were under way at the
                # origin.
                self._reopen_passes(restarted, len(restarted.counts) if done else restarted.carried)
        # The number of requests in each epoch. ``omitted`` counts those that ``dispatch`` lets a replay skip.
        epochs = list(map(int, record["epochs"]))
        # The loop may also have requested a batch after the last one. An older record has only the batches.
        epochs[-1] = max(epochs[-1], 1 + saved["batches"]) - saved.get("omitted", 0)
        # With placeholders, the time goes into one fetch, which shows its own progress.
        is_skipping = len(epochs) == 1 and any(current["skipped"] for current in _passes_in(saved))
        progress = ReplayProgress(0 if is_skipping else sum(epochs) - 1, origin.context.report_progress)
        iterator = self._repeat_requests(epochs, done, progress)
        origin.journal.epochs[-1] += saved.get("omitted", 0)
        origin.journal.is_regular = record["is_regular"]
        for tracker in origin.journal.trackers:
            tracker.end_replay()
        self._restore_idle(record["idle"])
        return iterator

    def _requests_made(self, restarted: Journal) -> int:
        """Return how many requests the restarted script has already repeated, as when it looks at a batch."""
        if self._source.begun is not None:
            return restarted.requests
        # An epoch with one request has only called ``iter``, which has consumed nothing.
        return sum(requests for requests in restarted.epochs if requests > 1)

    def _reopen_passes(self, restarted: Journal, passes: int) -> None:
        """Turn the passes that the restarted script has begun into the first saved ones."""
        trackers = {entry.index: entry.tracker for entry in restarted.entries if entry.ended is None}
        for index, count in enumerate(restarted.counts[:passes]):
            if index in trackers and trackers[index].iterator() is not None:
                trackers[index].reopen(count)
            else:
                self.origin.journal.pass_was_repeated(count)
        self.origin.journal.take_stock()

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

    def _restore_idle(self, records: dict[int, LoaderRecord]) -> None:
        """Restore the loaders that have had no pass since the origin."""
        for index, record in records.items():
            tracker = self._layers.trackers.get(index)
            if tracker is not None and tracker not in self.origin.journal.trackers:
                # A hook or another loader may change the attributes before this loader's next pass.
                tracker.attributes.apply(record["attributes"])
                tracker.resume = {**record, "attributes": empty_record(), "first_batch": None}
                tracker.total = record["total"]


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


def _has_gone_astray(tracker: LoaderTracker, record: LoaderRecord) -> bool:
    """Return whether the replay has left a stream or sampler with another state than the saved one."""
    # A *bookmark* is a stream's saved state, which was already verified when it was loaded.
    if record["current_pass"] is None or tracker.has_used_bookmark:
        return False
    return tracker.attributes.has_other_iterated_state(record["attributes"])
