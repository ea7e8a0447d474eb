"""The place of a training loop in its epoch, and the way back to it after a restart.

A front end drives ``DataPosition`` like this::

    position.follow([loader])
    position.begin_epoch()
    with position.fetching():            # around each ``iter`` and ``next``, which are the *requests*
        batches = iter(loader)
    ...
    saved = position.save(10, [loader])  # a snapshot after 10 batches

    batches = position.return_to(saved, [loader], source)  # after a restart and ``begin_epoch``

An iterator cannot be saved. So ``save`` stores the state at the *origin*, here the start of the epoch, and a
*journal* of what has followed: 11 requests, and one *pass* (iteration) over a ``DataLoader``, which that
loader's *tracker* describes. ``return_to`` restores the origin and *replays* the 11 requests. The tracker
answers with dummies (*placeholders*), so the trained samples are not loaded.

``OriginChoice`` shows the loops that need an earlier origin. A *stateful* loader has its own ``state_dict``,
which replaces the replay. ``OtherLoaders`` saves the loaders that are not trained on, as for evaluation.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import cache
from typing import Any

from procguard.adapters.torch.internals.frames import is_any_cycled
from procguard.adapters.torch.state import findings
from procguard.adapters.torch.state.attributes import Attributes, empty_record
from procguard.adapters.torch.state.data import dispatch
from procguard.adapters.torch.state.data.caveats import CYCLE, STATEFUL_WORKERS, UNFOLLOWED, caveat_of
from procguard.adapters.torch.state.data.layers import Layers
from procguard.adapters.torch.state.data.origin import Context
from procguard.adapters.torch.state.data.other_loaders import OtherLoaders
from procguard.adapters.torch.state.data.recording.origin_choice import OriginChoice
from procguard.adapters.torch.state.data.records import (
    BATCH_CHECK,
    INDEX_CHECK,
    LoaderRecord,
    OtherLoadersRecord,
    PositionRecord,
    StatefulRecord,
    new_pass,
)
from procguard.adapters.torch.state.data.replay import Replay, Source
from procguard.adapters.torch.state.data.tracker import LoaderTracker, listening
from procguard.adapters.torch.state.data.turns import Turns
from procguard.adapters.torch.state.data.worker_log import LOOKAHEAD, LOST_WORKERS
from procguard.adapters.torch.state.data.workers import loader_attributes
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
        self._origins = OriginChoice(self._context)
        self._serves_framework = follows_others
        """False in a hand-written loop, which has one position per loader."""
        self._attributes_of = cache(_attributes_of)
        self._others = OtherLoaders() if follows_others else None
        self._is_cycled: bool | None = None
        self.is_finished = False
        """Set by the front end when training has ended."""
        self.caveat = ""

    @property
    def layers(self) -> Layers:
        """The loaders and their wrappers. They are *custom* if one is not a known framework's."""
        return self._origins.layers

    @property
    def trackers(self) -> list[LoaderTracker]:
        """The trackers of the loaders whose position is saved."""
        return [*self._origins.current.journal.trackers, *self._origins.earlier_trackers]

    # --- training -------------------------------------------------------------------------------------

    def creating_loaders(self) -> AbstractContextManager[None]:
        """Track the passes that begin in the block, since ``zip`` and the like call ``iter`` immediately."""
        return listening(self._origins.begun_at_creation.append)

    def follow(self, loaders: Sequence[Any]) -> None:
        """Find the wrappers and ``DataLoader`` objects inside ``loaders``, if these are new.

        Call before the first ``begin_epoch`` with these loaders.
        """
        self._origins.follow(loaders)

    def others_replaced(self, old: Sequence[Any], new: Sequence[Any]) -> None:
        """Record that a framework has asked the script for its evaluation loaders again."""
        for loader in old:
            if self._others is not None and not any(loader is kept for kept in new):
                self._others.forget(loader)

    def begin_epoch(self) -> None:
        """Move the origin to this instant, unless a generator has to be replayed from the old one."""
        self._origins.begin_epoch()

    def fetching(self) -> AbstractContextManager[None]:
        """Return a context manager that records its block as one request."""
        return self._origins.request()

    # --- saving ---------------------------------------------------------------------------------------

    def save(self, batches: int, loaders: Sequence[Any], *, untrained: int = 0) -> PositionRecord:
        """Return the position after ``batches`` batches of this epoch, which came from ``loaders``.

        The last ``untrained`` of them belong to a step that has not ended, so the replay really loads them.
        """
        origin = self._origins.current
        records, omitted = self._save_passes(batches - untrained, untrained, loaders)
        idle = self._idle_trackers()
        # No pass has begun since the origin, so save what the previous passes carry into the next ones.
        if not records:
            records = [
                self._save_idle(tracker)
                for tracker in self._origins.earlier_trackers
                if tracker not in idle.values()
            ]
        stateful = self._save_stateful(loaders)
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
            is_exact=True,  # means "not converted by ``for_other_ranks``", whatever the caveat
            omitted=omitted,
            journal=origin.save({index: self._save_idle(tracker) for index, tracker in idle.items()}),
        )
        # A framework sets the epoch of its own wrappers.
        if self.layers.is_custom or not self._serves_framework:
            record["wrappers_at_start"], record["wrappers"] = self.layers.save_wrappers(origin.wrappers)
        return record

    def _save_stateful(self, loaders: Sequence[Any]) -> list[StatefulRecord] | None:
        if not (loaders and all(map(is_stateful, loaders))):
            return None
        return [
            StatefulRecord(state=encoded(loader.state_dict()), attributes=self._attributes_of(loader).save())
            for loader in loaders
        ]

    def _find_caveat(self, loaders: Sequence[Any], *, is_stateful: bool) -> str:
        if is_stateful:
            caveat = STATEFUL_WORKERS if _has_workers(loaders) else ""
        else:
            if self._is_cycled is None and self.layers.is_custom and self.trackers:
                self._is_cycled = is_any_cycled(tracker.iterator() for tracker in self.trackers)
            caveat = CYCLE if self._is_cycled else caveat_of(self._origins.current, self.layers)
        if not caveat and self._others is not None and self._others.has_unsaved_position:
            return UNFOLLOWED
        return caveat

    def _save_passes(
        self, trained: int, untrained: int, loaders: Sequence[Any]
    ) -> tuple[list[LoaderRecord], int]:
        """Return the records of the passes, and how many fetches a replay omits."""
        journal = self._origins.current.journal
        # With Accelerate's *dispatcher*, rank 0 loads this many batches per fetch and broadcasts them, which
        # is impossible with placeholders. Other loaders give 0.
        loads = dispatch.loads_per_batch(loaders)
        # So a replay really makes two of the trained fetches, and omits those between: the first, with which
        # the dispatcher pads its last batch, and the latest, which refills its lookahead. The workers' states
        # reach back only ``LOOKAHEAD`` batches.
        if loads and trained >= 2 and untrained < LOOKAHEAD:
            records = [
                tracker.save_dispatched(skipped=(trained - 1) * loads, head=loads)
                for tracker in journal.trackers
            ]
            return records, trained - 2
        return journal.save(trained, untrained, may_skip=dispatch.dispatcher_in(loaders) is None), 0

    def _idle_trackers(self) -> dict[int, LoaderTracker]:
        """Return the loaders that a custom wrapper has read before the origin, but not since."""
        active = self._origins.current.journal.trackers
        return {
            index: tracker
            for index, tracker in self.layers.trackers.items()
            if self.layers.is_custom and tracker.total and tracker not in active
        }

    def _save_idle(self, tracker: LoaderTracker) -> LoaderRecord:
        return tracker.save_between_passes(with_attributes=not self.is_finished)

    # --- resuming -------------------------------------------------------------------------------------

    def anticipate(self, saved: PositionRecord) -> None:
        """Give the next requests the RNG states and the samplers' epochs that they had in the saved job.

        Call after ``begin_epoch``, if the restarted script looks at a batch before ``return_to``. A request
        to a generator cannot be taken back, so it needs its earlier inputs now. ``Turns`` sets them.
        """
        if self._origins.current.journal.is_one_shot and "journal" in saved:
            owners = self.layers.steering_objects()
            self._origins.current.turns = Turns(owners, self._context.generators, saved["journal"]["turns"])

    def return_to(
        self, saved: PositionRecord, loaders: Sequence[Any], source: Source, *, compares: bool = True
    ) -> Iterator[Any]:
        """Return an iterator that continues at ``saved``. The caller restores the global RNG state.

        With ``compares``, report to ``findings`` whether the data is the same as before. A caller turns that
        off for an older pass, after which the script may have changed the dataset.
        """
        if self._others is not None:
            self._others.load(saved["others"])
        # A tracker compares the data only if its record describes a first batch.
        if not compares:
            saved = {**saved, "loaders": [{**loader, "first_batch": None} for loader in saved["loaders"]]}
        # Undo the passes that the restarted framework has begun before the resume.
        for tracker in self._origins.earlier_trackers:
            tracker.rewind()
        replay = Replay(self._origins.current, self.layers, source)
        if saved["stateful"] is None:
            iterator = replay.run_or_reload(saved, loaders)
        else:
            for loader, own in zip(loaders, saved["stateful"], strict=True):
                loader.load_state_dict(decoded(own["state"]))
            iterator = replay.begin_only(saved)
            for loader, own in zip(loaders, saved["stateful"], strict=True):
                self._attributes_of(loader).apply(own["attributes"])
        self._origins.resume_at(replay.origin)
        self._finish_replay(replay, saved, compares=compares)
        self._warn_of_lost_workers(saved, loaders)
        return iterator

    def _finish_replay(self, replay: Replay, saved: PositionRecord, *, compares: bool) -> None:
        """Restore the attributes as they were at the snapshot, and check the order of the data."""
        for tracker, record in replay.resumed_passes():
            if (current := record["current_pass"]) is not None and current["check"] is not None:
                # ``iterated`` calls ``load_state_dict`` on samplers and on an ``IterableDataset``. One that
                # has used a *bookmark* has loaded its state in the replay already.
                tracker.attributes.apply(record["attributes"], iterated=not tracker.has_used_bookmark)
                if compares:
                    kind = BATCH_CHECK if tracker.is_stream else INDEX_CHECK  # a stream has no indices
                    _compare_order(current["check"][kind], tracker.check[kind])
        if compares and replay.has_other_passes(saved):
            _report_other_order()
        if "wrappers" in saved:
            self.layers.wrappers.apply(saved["wrappers"])

    def _warn_of_lost_workers(self, saved: PositionRecord, loaders: Sequence[Any]) -> None:
        """Warn if neither a tracker's record nor loading the batches again has restored the workers."""
        records = saved["loaders"]
        has_read_again = self.layers.is_custom and saved["stateful"] is None
        is_untracked = _has_workers(loaders) and saved["is_exact"] and not (records or has_read_again)
        if "journal" in saved:
            records = [*records, *saved["journal"]["idle"].values()]
        if is_untracked or any(record["workers"] and record["workers"]["are_lost"] for record in records):
            _log.warning(LOST_WORKERS, "the training loader")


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
        can_skip = current["placeholders"] and not current.get("stream")
        if can_skip:  # otherwise, the replay loads every batch
            own["skipped"] = batches
            own["placeholders"] = batches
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
