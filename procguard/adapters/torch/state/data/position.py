"""The place of a training loop in its epoch, and the way back to it after a restart."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import cache
from itertools import islice
from typing import Any

from procguard.adapters.torch.state import findings
from procguard.adapters.torch.state.attributes import Attributes, empty_record
from procguard.adapters.torch.state.data import dispatch
from procguard.adapters.torch.state.data.other_loaders import LOST_WORKERS, OtherLoaders
from procguard.adapters.torch.state.data.progress import ReplayProgress
from procguard.adapters.torch.state.data.records import (
    LoaderRecord,
    OtherLoadersRecord,
    PositionRecord,
    StatefulRecord,
    new_pass,
)
from procguard.adapters.torch.state.data.tracker import LoaderTracker, listening
from procguard.adapters.torch.state.data.worker_log import LOOKAHEAD
from procguard.adapters.torch.state.data.workers import loader_attributes
from procguard.adapters.torch.state.object_values import decoded, encoded
from procguard.adapters.torch.state.rng import generator_state, restore_generators
from procguard.system.logs import once_per_console

Iterate = Callable[[], Iterator[Any]]

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class DataPosition:
    """Follows the loaders that the training loop reads inside ``fetching``.

    Args:
        report_progress: called for each batch of a replay, which can take long.
        follows_others: False if the caller has several positions, and saves ``OtherLoaders`` itself.
        generators: see ``FirstBatch``.
    """

    def __init__(
        self,
        report_progress: Callable[[], None],
        *,
        follows_others: bool = True,
        generators: Sequence[Any] = (),
    ) -> None:
        self._report_progress, self._generators = report_progress, generators
        self._trackers: dict[LoaderTracker, int] = {}
        """The loaders of this epoch, in the order of their first pass, with their totals before it."""
        self._earlier: list[LoaderTracker] = []
        self._pending: list[LoaderRecord] = []
        """The records of the loaders that the replay has not reached yet."""
        self._rng: dict[str, Any] | None = None
        self._attributes_of = cache(_attributes_of)
        self._others = OtherLoaders() if follows_others else None
        self.is_finished = False

    def begin_epoch(self) -> None:
        self._earlier, self._trackers = list(self._trackers) or self._earlier, {}
        self._rng = generator_state()

    def fetching(self) -> AbstractContextManager[None]:
        return listening(self._add)

    def keep_only(self, is_used: Callable[[LoaderTracker], bool]) -> None:
        self._trackers = {tracker: total for tracker, total in self._trackers.items() if is_used(tracker)}

    def _add(self, tracker: LoaderTracker) -> None:
        if tracker not in self._trackers:
            self._trackers[tracker] = tracker.total
            tracker.first_batch.generators = self._generators
            tracker.report_progress = self._report_progress
            tracker.resume = self._pending.pop(0) if self._pending else None

    def save(self, batches: int, loaders: Sequence[Any], *, untrained: int = 0) -> PositionRecord:
        """Return the position after ``batches`` batches of this epoch, which came from ``loaders``.

        The replay really loads the last ``untrained`` of them.
        """
        records, omitted = self._save_trackers(batches - untrained, untrained, loaders)
        if not records:
            records = [
                each.save_between_passes(with_attributes=not self.is_finished) for each in self._earlier
            ]
        stateful = None
        if loaders and all(map(is_stateful, loaders)):
            stateful = [
                StatefulRecord(state=encoded(each.state_dict()), attributes=self._attributes_of(each).save())
                for each in loaders
            ]
        others = OtherLoadersRecord(loaders={}, reused=[])
        if self._others is not None:
            others = self._others.save(except_for=[*self._trackers, *self._earlier])
        return PositionRecord(
            batches=batches,
            rng=self._rng,
            loaders=records,
            stateful=stateful,
            others=others,
            is_exact=True,
            omitted=omitted,
        )

    def _save_trackers(
        self, trained: int, untrained: int, loaders: Sequence[Any]
    ) -> tuple[list[LoaderRecord], int]:
        """Also return how many fetches a replay omits."""
        loads = dispatch.loads_per_batch(loaders)
        if loads and trained >= 2 and untrained < LOOKAHEAD:
            return [
                each.save_dispatched((trained - 1) * loads, loads) for each in self._trackers
            ], trained - 2
        ahead = {tracker: tracker.total - before - trained for tracker, before in self._trackers.items()}
        skips = dispatch.dispatcher_in(loaders) is None and all(
            0 <= count <= LOOKAHEAD and (tracker.is_seekable or not tracker.is_stream)
            for tracker, count in ahead.items()
        )
        return [tracker.save(trained, count if skips else None) for tracker, count in ahead.items()], 0

    def return_to(
        self, saved: PositionRecord, loaders: Sequence[Any], iterate: Iterate, *, compares: bool = True
    ) -> Iterator[Any]:
        """Return an iterator that continues at ``saved``. The caller restores the global RNG state.

        With ``compares``, report to ``findings`` whether the data is the same as before.
        """
        if self._others is not None:
            self._others.load(saved["others"])
        if not compares:
            saved = {**saved, "loaders": [{**each, "first_batch": None} for each in saved["loaders"]]}
        records = saved["loaders"]
        if saved["stateful"] is None:
            iterator = self._replay_or_reload(saved, loaders, iterate)
        else:
            for loader, own in zip(loaders, saved["stateful"], strict=True):
                loader.load_state_dict(decoded(own["state"]))
            iterator = self._replay(saved["rng"], 0, [], iterate)
            for loader, own in zip(loaders, saved["stateful"], strict=True):
                self._attributes_of(loader).apply(own["attributes"])
        for tracker, record in zip(self._trackers, records, strict=False):
            if (current := record["current_pass"]) is not None and current["check"] is not None:
                tracker.attributes.apply(record["attributes"], iterated=not tracker.has_used_bookmark)
                if compares:
                    kind = int(tracker.is_stream)  # a stream has no indices
                    _compare_order(current["check"][kind], tracker.check[kind])
        has_workers = any(getattr(each, "num_workers", 0) for each in loaders)
        is_untracked = has_workers and saved["is_exact"] and not records
        if is_untracked or any(each["workers"] and each["workers"]["are_lost"] for each in records):
            _log.warning(LOST_WORKERS, "the training loader")
        return iterator

    def _replay_or_reload(
        self, saved: PositionRecord, loaders: Sequence[Any], iterate: Iterate
    ) -> Iterator[Any]:
        start, batches, records = saved["rng"], saved["batches"] - saved.get("omitted", 0), saved["loaders"]
        try:
            iterator = self._replay(start, batches, records, iterate)
        except Exception as error:  # any error can come from code that reads the placeholders
            if not any(each["current_pass"] and each["current_pass"]["placeholders"] for each in records):
                raise
            _log.warning(
                "Loading the %d skipped batches again, because code around the loader reads them (%r)",
                batches,
                error,
            )
            records = list(map(_without_skipping, records))
            iterator = self._replay(start, batches, records, iterate)
        # The declared state of a stream or sampler may be a position, from which the replay would go astray.
        # So it is used only if the replay has shown that the attributes are not enough.
        pairs = list(zip(self._trackers, records, strict=False))
        differing = [each for each, record in pairs if _has_gone_astray(each, record) and saved["is_exact"]]
        if not dispatch.agreed(loaders, bool(differing)):
            return iterator
        for each in differing:
            each.loads_iterated = True
        return self._replay(start, batches, records, iterate)

    def _replay(
        self, start: dict[str, Any] | None, batches: int, records: list[LoaderRecord], iterate: Iterate
    ) -> Iterator[Any]:
        for tracker in (*self._trackers, *self._earlier):
            tracker.rewind()
        self._trackers, self._pending, self._rng = {}, list(records), start
        if start is not None:
            restore_generators(start, 0)
        with self.fetching():
            iterator = iterate()
        # With placeholders, the time goes into one fetch, which shows its own progress.
        is_skipping = any(each["current_pass"] and each["current_pass"]["skipped"] for each in records)
        progress = ReplayProgress(0 if is_skipping else batches, self._report_progress)
        for number in range(batches):
            with self.fetching():
                if not list(islice(iterator, 1)):
                    break
            progress.update(number + 1)
        return iterator


def for_other_ranks(saved: PositionRecord, batches: int) -> PositionRecord:
    """Return a position after ``batches`` batches, for ranks that divide the epoch in another way."""
    records = []
    for current in filter(None, (each["current_pass"] for each in saved["loaders"])):
        own = new_pass(current["start"])
        own["draws"] = {number: each for number, each in current["draws"].items() if not number}
        own["skipped"] = own["placeholders"] = (
            batches if current["placeholders"] and not current.get("stream") else 0
        )
        records.append(LoaderRecord(attributes=empty_record(), current_pass=own, workers=None, total=0))
    return PositionRecord(
        batches=batches,
        rng=saved["rng"],
        loaders=records,
        stateful=None,
        others={"loaders": {}, "reused": []},
        is_exact=False,
    )


def _compare_order(saved: int, replayed: int) -> None:
    if saved != replayed:
        _log.warning(
            "The training data comes in another order than before the restart, so this epoch repeats some "
            "samples and omits others. Keep the data as it is, and seed whatever shuffles it"
        )
    if saved or replayed:
        findings.data_compared(saved == replayed)


def _without_skipping(record: LoaderRecord) -> LoaderRecord:
    changed = record.copy()
    if record["current_pass"] is not None:
        changed["current_pass"] = {**record["current_pass"], "skipped": 0, "placeholders": 0, "stream": None}
    is_stream = record["current_pass"] is not None and record["current_pass"].get("stream")
    if record["workers"] is not None and not is_stream:  # a stream has the states from the start of its pass
        changed["workers"] = {**record["workers"], "states": {}}
    return changed


def _has_gone_astray(tracker: LoaderTracker, record: LoaderRecord) -> bool:
    if record["current_pass"] is None or tracker.has_used_bookmark:
        return False
    return tracker.attributes.has_other_iterated_state(record["attributes"])


def _attributes_of(loader: Any) -> Attributes:
    return loader_attributes(getattr(loader, "dataset", None), getattr(loader, "collate_fn", None))


def is_stateful(loader: Any) -> bool:
    """Accelerate's wrapper has the methods even if the loader inside it does not."""
    return hasattr(type(getattr(loader, "base_dataloader", loader)), "load_state_dict")
