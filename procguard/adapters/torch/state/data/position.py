"""The place of a training loop in its epoch, and the way back to it after a restart.

``DataPosition`` is what the front ends use of this package. It records each *request* (an ``iter`` or
``next`` call of the loop) and each *pass* (an iteration over a ``DataLoader``) since the *origin*. After a
restart, it restores the state at the origin and *replays* the requests, mostly without loading samples.

The origin normally moves to the start of each epoch. It stays behind while the loaders keep an iterator with
a hidden position, such as a generator, which only a replay from its start can restore.

A front end calls ``follow`` and ``begin_epoch`` before each epoch, and ``save`` or ``return_to`` between
requests. The *layers* are the loaders and their wrappers, and are *custom* if one is not a known framework's.
A *tracker* follows one ``DataLoader``, and the origin's *journal* lists the requests and passes.

A *stateful* loader has its own ``state_dict``, which replaces the replay. ``OtherLoaders`` saves the loaders
that the loop does not train on, such as those for evaluation. A replay yields *placeholders* (dummies) for
the trained batches. Accelerate's *dispatcher* cannot pass those on, because rank 0 broadcasts its batches.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import cache
from typing import Any

from procguard.adapters.torch.internals.frames import is_any_cycled
from procguard.adapters.torch.state import findings
from procguard.adapters.torch.state.attributes import Attributes, empty_record
from procguard.adapters.torch.state.data import dispatch
from procguard.adapters.torch.state.data.caveats import CYCLE, STATEFUL_WORKERS, UNFOLLOWED, caveat_of
from procguard.adapters.torch.state.data.layers import Layers
from procguard.adapters.torch.state.data.origin import REREAD_MAX, Context, Origin
from procguard.adapters.torch.state.data.other_loaders import LOST_WORKERS, OtherLoaders
from procguard.adapters.torch.state.data.records import (
    BATCH_CHECK,
    INDEX_CHECK,
    LoaderRecord,
    OtherLoadersRecord,
    PositionRecord,
    Slot,
    StatefulRecord,
    new_pass,
)
from procguard.adapters.torch.state.data.replay import Replay, Source
from procguard.adapters.torch.state.data.tracker import LoaderTracker, listening
from procguard.adapters.torch.state.data.turns import Turns
from procguard.adapters.torch.state.data.worker_log import LOOKAHEAD
from procguard.adapters.torch.state.data.workers import loader_attributes
from procguard.adapters.torch.state.graph import getter_of
from procguard.adapters.torch.state.object_values import decoded, encoded
from procguard.system.logs import once_per_console

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class DataPosition:
    """Follows the loaders that the training loop reads. Each ``iter`` and ``next`` needs one ``fetching``.

    Args:
        report_progress: called for each batch of a replay, which can take long.
        follows_others: False if the caller has several positions, and saves ``OtherLoaders`` itself.
        generators: the script's random number generators, from which a dataset may draw.

    Attributes:
        caveat: why a resume from the latest ``save`` may not be exact, or an empty string.
    """

    def __init__(
        self,
        report_progress: Callable[[], None],
        *,
        follows_others: bool = True,
        generators: Sequence[Any] = (),
    ) -> None:
        self._context = Context(report_progress, generators)
        self.layers = Layers([])
        self._origin = Origin(self._context)
        self._candidate: Origin | None = None
        """Becomes the origin if this epoch's ``iter`` replaces all of the ``_inherited`` iterators."""
        self._inherited: list[Callable[[], Any]] = []
        self._begun_at_creation: list[LoaderTracker] = []
        self._before_origin: list[LoaderTracker] = []
        """The trackers of the latest passes before the origin, whose state carries into their next pass."""
        self._has_new_layers = True
        self._has_used_iterator = False
        """Whether the current loaders have inherited a hidden iterator from those that they replace."""
        self._attributes_of = cache(_attributes_of)
        self._others = OtherLoaders() if follows_others else None
        self._is_cycled: bool | None = None
        self.is_finished = False
        """Set by the front end when training has ended."""
        self.caveat = ""

    def creating_loaders(self) -> AbstractContextManager[None]:
        """Track the passes that begin in the block, since ``zip`` and the like call ``iter`` immediately."""
        return listening(self._begun_at_creation.append)

    def follow(self, loaders: Sequence[Any]) -> None:
        """Find the wrappers and ``DataLoader`` objects inside ``loaders``, if these are new.

        Call before the first ``begin_epoch`` with these loaders.
        """
        if not self.layers.belong_to(loaders):
            before = self.layers.kept_iterators().hidden
            self.layers = Layers(loaders)
            after = self.layers.kept_iterators().hidden
            self._has_new_layers = True
            self._has_used_iterator = not set(map(id, before)).isdisjoint(map(id, after))

    def begin_epoch(self) -> None:
        """Move the origin to this instant, unless a hidden iterator has to be replayed from the old one."""
        # A *slot* is an attribute that keeps a ``DataLoader``'s iterator, whose position can be saved.
        slots, hidden = self.layers.kept_iterators()
        journal = self._origin.journal
        # Without a tracked pass, a replay has to load every batch again, so its length is limited.
        is_too_long = not journal.counts and journal.requests > REREAD_MAX
        if not hidden:
            self._move_to(self._new_origin(slots))
            self._origin.carry_over([self.layers.trackers[slot["loader"]] for slot in slots])
        elif self._has_new_layers or is_too_long or self._origin.is_truncated:
            # The old origin is of no use. *One-shot* means that a replay cannot restart the hidden iterator,
            # and *truncated* that the iterator was read before this origin, so a resume is not exact.
            self._move_to(self._new_origin([], is_one_shot=True))
            self._origin.is_truncated = self._has_used_iterator or not self._has_new_layers
            self._origin.carry_over(
                [early for early in dict.fromkeys(self._begun_at_creation) if early.iterator() is not None]
            )
        else:
            journal.begin_epoch()
        # A wrapper may only hold the previous epoch's iterator until ``iter`` replaces it. That shows
        # afterward, but the state for a new origin must be read now.
        self._candidate = self._new_origin([]) if hidden and not slots else None
        self._inherited = list(map(getter_of, hidden))
        self._has_new_layers = False
        self._begun_at_creation.clear()

    def anticipate(self, saved: PositionRecord) -> None:
        """Give the next requests the RNG states and numbers that they had in the saved job.

        Call after ``begin_epoch``, if the restarted script makes requests before ``return_to``.

        Requests to a generator cannot be taken back, so they need their earlier inputs now.
        """
        if self._origin.journal.is_one_shot and "journal" in saved:
            owners = self.layers.steering_objects()
            self._origin.turns = Turns(owners, self._context.generators, saved["journal"]["turns"])

    def _new_origin(self, slots: list[Slot], *, is_one_shot: bool = False) -> Origin:
        origin = Origin.of(self.layers, self._context, is_one_shot=is_one_shot)
        origin.slots = slots
        return origin

    def _move_to(self, origin: Origin) -> None:
        self._before_origin = self._origin.journal.trackers or self._before_origin
        if self._has_new_layers:  # a new loader must not get the state of the one that it replaces
            self._before_origin = [
                tracker for tracker in self._before_origin if tracker in self.layers.trackers.values()
            ]
        self._origin = origin

    def fetching(self) -> AbstractContextManager[None]:
        """Return a context manager that records its block as one request."""
        return self._origin.request() if self._candidate is None else self._first_request(self._candidate)

    @contextmanager
    def _first_request(self, candidate: Origin) -> Iterator[None]:
        """Record an epoch's ``iter``, and move the origin if no inherited iterator has survived it."""
        self._candidate = None
        journal = self._origin.journal
        passes = len(journal.counts)
        with self._origin.request():
            yield
        kept = set(map(id, self.layers.kept_iterators().hidden))
        if not any(id(get()) in kept for get in self._inherited):
            candidate.journal.take_first_request(journal, passes)
            self._move_to(candidate)
        self._inherited = []

    def save(self, batches: int, loaders: Sequence[Any], *, untrained: int = 0) -> PositionRecord:
        """Return the position after ``batches`` batches of this epoch, which came from ``loaders``.

        The replay really loads the last ``untrained`` of them.
        """
        origin = self._origin
        records, omitted = self._save_passes(batches - untrained, untrained, loaders)
        idle = self._idle_trackers()
        # No pass has begun since the origin, so save what the previous passes carry into the next ones.
        if not records:
            records = [
                self._save_idle(tracker) for tracker in self._before_origin if tracker not in idle.values()
            ]
        stateful = None
        if loaders and all(map(is_stateful, loaders)):
            stateful = [
                StatefulRecord(
                    state=encoded(loader.state_dict()), attributes=self._attributes_of(loader).save()
                )
                for loader in loaders
            ]
        others = OtherLoadersRecord(loaders={}, reused=[])
        if self._others is not None:
            self._others.find_unsaved_positions(self.trackers)
            others = self._others.save(except_for=self.trackers)
        self.caveat = self._find_caveat(loaders, is_stateful=stateful is not None)
        record = PositionRecord(
            batches=batches,
            rng=origin.rng,
            loaders=records,
            stateful=stateful,
            others=others,
            is_exact=True,
            omitted=omitted,
            journal=origin.save({index: self._save_idle(tracker) for index, tracker in idle.items()}),
        )
        # A trainer sets the epoch of its own wrappers.
        if self.layers.is_custom or self._others is None:
            record["wrappers_at_start"], record["wrappers"] = self.layers.save_wrappers(origin.wrappers)
        return record

    @property
    def trackers(self) -> list[LoaderTracker]:
        """The trackers of the loaders whose position is saved."""
        return [*self._origin.journal.trackers, *self._before_origin]

    def _find_caveat(self, loaders: Sequence[Any], *, is_stateful: bool) -> str:
        if is_stateful:
            caveat = STATEFUL_WORKERS if _has_workers(loaders) else ""
        else:
            if self._is_cycled is None and self.layers.is_custom and self.trackers:
                self._is_cycled = is_any_cycled(tracker.iterator() for tracker in self.trackers)
            caveat = CYCLE if self._is_cycled else caveat_of(self._origin, self.layers)
        if not caveat and self._others is not None and self._others.has_unsaved_position:
            return UNFOLLOWED
        return caveat

    def _save_passes(
        self, trained: int, untrained: int, loaders: Sequence[Any]
    ) -> tuple[list[LoaderRecord], int]:
        """Return the records of the passes, and how many fetches a replay omits."""
        journal = self._origin.journal
        # The batches that rank 0 loads for each fetch of a dispatcher. The workers' states are kept for only
        # ``LOOKAHEAD`` batches.
        loads = dispatch.loads_per_batch(loaders)
        # Accelerate's dispatcher needs only two of the trained fetches again: the first and the latest.
        if loads and trained >= 2 and untrained < LOOKAHEAD:
            records = [tracker.save_dispatched((trained - 1) * loads, loads) for tracker in journal.trackers]
            return records, trained - 2
        return journal.save(trained, untrained, may_skip=dispatch.dispatcher_in(loaders) is None), 0

    def _idle_trackers(self) -> dict[int, LoaderTracker]:
        """Return the loaders that a custom wrapper has read before the origin, but not since."""
        active = self._origin.journal.trackers
        return {
            index: tracker
            for index, tracker in self.layers.trackers.items()
            if self.layers.is_custom and tracker.total and tracker not in active
        }

    def _save_idle(self, tracker: LoaderTracker) -> LoaderRecord:
        return tracker.save_between_passes(with_attributes=not self.is_finished)

    def return_to(
        self, saved: PositionRecord, loaders: Sequence[Any], source: Source, *, compares: bool = True
    ) -> Iterator[Any]:
        """Return an iterator that continues at ``saved``. The caller restores the global RNG state.

        With ``compares``, report to ``findings`` whether the data is the same as before.
        """
        if self._others is not None:
            self._others.load(saved["others"])
        # A tracker compares the data only if its record describes a first batch.
        if not compares:
            saved = {**saved, "loaders": [{**loader, "first_batch": None} for loader in saved["loaders"]]}
        records = saved["loaders"]
        for tracker in self._before_origin:
            tracker.rewind()
        replay = Replay(self._origin, self.layers, source)
        if saved["stateful"] is None:
            iterator = replay.run_or_reload(saved, loaders)
        else:
            for loader, own in zip(loaders, saved["stateful"], strict=True):
                loader.load_state_dict(decoded(own["state"]))
            iterator = replay.begin_only(saved)
            for loader, own in zip(loaders, saved["stateful"], strict=True):
                self._attributes_of(loader).apply(own["attributes"])
        self._origin = replay.origin
        self._candidate = None
        self._has_new_layers = False
        self._finish_replay(replay, saved, compares=compares)
        # Warn if neither a tracker's record nor loading the batches again has restored the loader's workers.
        has_read_again = self.layers.is_custom and saved["stateful"] is None
        is_untracked = _has_workers(loaders) and saved["is_exact"] and not (records or has_read_again)
        if is_untracked or any(record["workers"] and record["workers"]["are_lost"] for record in records):
            _log.warning(LOST_WORKERS, "the training loader")
        return iterator

    def _finish_replay(self, replay: Replay, saved: PositionRecord, *, compares: bool) -> None:
        """Restore the attributes as they were at the snapshot, and check the order of the data."""
        for tracker, record in replay.resumed_passes():
            if (current := record["current_pass"]) is not None and current["check"] is not None:
                tracker.attributes.apply(record["attributes"], iterated=not tracker.has_used_bookmark)
                if compares:
                    kind = BATCH_CHECK if tracker.is_stream else INDEX_CHECK  # a stream has no indices
                    _compare_order(current["check"][kind], tracker.check[kind])
        if compares and replay.has_other_passes(saved):
            _report_other_order()
        if "wrappers" in saved:
            self.layers.wrappers.apply(saved["wrappers"])


def for_other_ranks(saved: PositionRecord, batches: int) -> PositionRecord:
    """Return a position after ``batches`` batches, for ranks that divide the epoch in another way."""
    records = []
    # Where the passes of a generator now end is unknown, so it is read again.
    is_one_shot = "journal" in saved and saved["journal"]["is_one_shot"]
    latest = [] if is_one_shot else [record for record in saved["loaders"] if not record.get("has_ended")]
    for current in filter(None, (record["current_pass"] for record in latest)):
        own = new_pass(current["start"])
        # Draw 0, the first call of the sampler, decides the shuffle. Later draws fit only the old division.
        own["draws"] = {number: draw for number, draw in current["draws"].items() if not number}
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
        wrappers_at_start=saved.get("wrappers_at_start", empty_record()),
    )


def _compare_order(saved: int, replayed: int) -> None:
    if saved != replayed:
        _report_other_order()
    elif saved:
        findings.data_compared(True)


def _report_other_order() -> None:
    _log.warning(
        "The training data comes in another order than before the restart, so this epoch repeats some "
        "samples and omits others. Its files have changed, or it is shuffled differently in each process"
    )
    findings.data_compared(False)


def _has_workers(loaders: Sequence[Any]) -> bool:
    return any(getattr(loader, "num_workers", 0) for loader in loaders)


def _attributes_of(loader: Any) -> Attributes:
    return loader_attributes(getattr(loader, "dataset", None), getattr(loader, "collate_fn", None))


def is_stateful(loader: Any) -> bool:
    """Return whether a loader saves its own position.

    Accelerate's wrapper has the methods even if the loader inside it does not.
    """
    return hasattr(type(getattr(loader, "base_dataloader", loader)), "load_state_dict")
