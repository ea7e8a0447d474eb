"""One loader of a hand-written loop: its latest pass, and the way back to it through ``DataPosition``.

A *pass* is one iteration over the loader. ``ScriptLoaders`` has a ``FollowedLoader`` for each loader of a
``Checkpointer``, and decides when it begins a pass and fetches a batch. After a restart, ``return_to``
*replays* the saved pass: it repeats those fetches, mostly without loading their samples.

``DataPosition`` counts each ``iter`` and ``next`` that runs inside ``fetching``. Its ``layers`` are the
wrappers and ``DataLoader`` objects inside the loader, with one *tracker* per ``DataLoader``. A replay calls
the first function of its ``Source`` to begin the saved pass, and the second for any earlier pass.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from torch.utils.data import IterableDataset

from procguard.adapters.torch.state import findings, rng
from procguard.adapters.torch.state.data.contents import checksums_of
from procguard.adapters.torch.state.data.interception import own_iteration
from procguard.adapters.torch.state.data.position import DataPosition, for_other_ranks, is_stateful
from procguard.adapters.torch.state.data.records import FollowedRecord, PositionRecord
from procguard.adapters.torch.state.data.replay import Source
from procguard.adapters.torch.state.data.tracker import LoaderTracker
from procguard.containment.error_log import skipping_unusual_values

_ITER = -1
"""Stands for the ``iter`` call among the indices of the fetches."""


@dataclass(eq=False)
class Pass:
    """What is known about one iteration over a loader. It outlives the iterator.

    ``fetch`` counts the batches. ``ScriptLoaders`` lowers ``untrained`` when a step ends, and sets
    ``offset``, the last two flags, and the loader's ``latest`` and ``training_passes``.
    """

    number: int
    """Counts the loader's passes in this epoch from 1. It is 0 if the pass began before the epoch."""
    serial: int
    """Orders the passes of all loaders."""
    is_inner: bool
    """Whether it began inside the loop over another loader."""
    get_iterator: Callable[[], Batches | None] = lambda: None
    fetched: int = 0
    untrained: int = 0
    """How many of the fetched batches belong to a step that has not ended."""
    offset: int = 0
    """Converts ``fetched`` to the epoch's batch index: -30 if earlier epochs took 30 batches of this pass."""
    is_exhausted: bool = False
    is_evaluation: bool = False
    """Whether it looks like validation, whose requests end no step. An optimizer update clears this."""
    has_trained: bool = False
    """Whether its loop has made an optimizer update in this epoch."""

    @property
    def is_open(self) -> bool:
        return not self.is_exhausted and self.get_iterator() is not None


class Batches:
    """The iterator that the script gets. Nothing else holds it, so that dropping it stops its workers."""

    source: Iterator[Any] | None = None

    def __init__(
        self,
        owner: FollowedLoader,
        state: Pass,
        request: Callable[[Batches], Any],
        on_drop: Callable[[], None],
    ) -> None:
        self.owner = owner
        self.state = state
        self._request = request
        self.held = deque[Any]()
        """The batches that have been fetched, and that the script has not received."""
        state.get_iterator = weakref.ref(self, lambda _: on_drop())

    def __iter__(self) -> Batches:
        return self

    def __next__(self) -> Any:
        return self._request(self)

    def __len__(self) -> int:
        return len(self.owner.loader)

    def __bool__(self) -> bool:
        """Keep a truth test from calling ``__len__``, which the loader may not support."""
        return True

    def __getattr__(self, name: str) -> Any:
        return getattr(self.source, name)


class FollowedLoader:
    """Follows a ``DataLoader``, a wrapper around some, or any other object with ``__iter__``.

    Args:
        generators: the script's random number generators, from which a loader may draw without owning them.

    Attributes:
        length: the loader's length when its latest pass began. None if it has no reliable one.
        training_passes: the numbers of this epoch's passes whose loop has made an optimizer update.
    """

    def __init__(self, loader: Any, generators: Sequence[Any], report_progress: Callable[[], None]) -> None:
        self.loader = loader
        self.iterate = own_iteration(loader)
        self.latest: Pass | None = None
        self.length: int | None = None
        self.training_passes: list[int] = []
        self.is_stateful = is_stateful(loader)
        """Whether the loader saves its own position, which replaces the replay."""
        size = getattr(getattr(loader, "batch_sampler", None), "batch_size", None)
        self.batch_size = size if type(size) is int else None
        self._generators = generators
        self._first_checksums: list[int] = []
        """The checksums of the pass's first batch. Empty for a ``DataLoader``, which has its own check."""
        self._position = DataPosition(report_progress, follows_others=False, generators=generators)
        self._position.follow([loader])  # now, so that the first ``set_epoch`` counts as a change
        self._has_data_loader = self._position.layers.has_data_loader
        """Whether the loader contains a ``DataLoader``. Without one, a replay must load every batch."""
        self._rng_before_fetch: dict[int, rng.Sources] = {}
        """The RNG state before some fetches, by their index in the pass, and before ``_ITER``."""

    @property
    def caveat(self) -> str:
        return self._position.caveat

    @property
    def trackers(self) -> list[LoaderTracker]:
        return self._position.trackers

    def measure(self) -> int | None:
        """Return the loader's current length, or None if it has no reliable one."""
        with suppress(TypeError, NotImplementedError):
            if not isinstance(getattr(self.loader, "dataset", None), IterableDataset):
                return len(self.loader)
        return None

    @property
    def can_skip(self) -> bool:
        """Whether ``return_to`` is sure not to load the earlier batches of the pass."""
        return self._has_data_loader and self.measure() is not None

    def begin(self, batches: Batches, saved: FollowedRecord | None = None) -> None:
        """Begin a pass. ``saved`` is the position to which the loop has yet to return."""
        self._rng_before_fetch = {_ITER: rng.read_sources(self._generators)}
        self._position.begin_epoch()
        # A restarted script may look at a batch before its loop reaches ``return_to``. A Python generator
        # cannot be rewound, so that fetch already needs its saved RNG state.
        if saved is not None:
            self._position.anticipate(saved["position"])
        with self._position.fetching():
            batches.source = self.iterate()
        with rng.preserved(self._generators):  # a sampler may shuffle to count its batches
            self.length = self.measure()

    def fetch(self, batches: Batches, *, is_ahead: bool = False) -> None:
        """Add a batch to ``batches.held``.

        ``is_ahead`` means that a snapshot may come before the script receives the batch. A resume then loads
        it again, and needs the RNG state of this instant for the same augmentation.
        """
        state = batches.state
        assert batches.source is not None
        if is_ahead or not state.fetched:
            # Keep the states of ``iter`` and the first fetch, at which a loader usually shuffles.
            self._rng_before_fetch = {
                index: sources for index, sources in self._rng_before_fetch.items() if index in (_ITER, 0)
            }
            self._rng_before_fetch[state.fetched] = rng.read_sources(self._generators)
        try:
            with self._position.fetching():
                batches.held.append(next(batches.source))
        except StopIteration:
            state.is_exhausted = True
            raise
        if not self._has_data_loader and not state.fetched:
            self._first_checksums = _checksums(batches.held[-1])
        state.fetched += 1
        state.untrained += 1

    def save(self, *, is_open: bool) -> FollowedRecord | None:
        if (state := self.latest) is None:
            return None
        # A replay delivers the untrained batches again. A loader's own state is already past them.
        untrained = state.untrained if is_open and not self.is_stateful else 0
        return FollowedRecord(
            number=state.number,
            serial=state.serial,
            offset=state.offset,
            untrained=untrained,
            is_open=is_open,
            is_inner=state.is_inner,
            is_exhausted=state.is_exhausted,
            trained=list(self.training_passes),
            length=self.length,
            batch_size=self.batch_size,
            position=self._position.save(state.fetched, [self.loader], untrained=untrained),
            first_checksums=self._first_checksums,
            random=list(self._rng_before_fetch.items()),
        )

    def return_to(self, saved: FollowedRecord, batches: Batches) -> None:
        """Make ``batches`` continue the saved pass. The caller restores the RNG state.

        A finished pass is replayed too, because persistent workers and samplers carry state into the next.
        """
        self.latest = state = batches.state
        position = _position_in(saved)
        self._restore_counters(state, saved)
        if state.is_exhausted:
            position["batches"] += 1  # the fetch that raised StopIteration
        self._first_checksums = []
        # The replay's last batches are the untrained ones, which the script must receive again.
        untrained = deque[Any](maxlen=state.untrained)

        def iterate() -> Iterator[Any]:
            self._restore_rng(_ITER)
            if position["stateful"] and state.is_exhausted:
                self.loader.state_dict()  # applies the loaded state. ``iter`` would also begin the next pass.
                batches.source = iter(())
            else:
                batches.source = self.iterate()
            return self._replayed(batches.source, untrained, position.get("omitted", 0))

        # Compare the data only for an open pass of this epoch. After an older pass began, the script may have
        # changed the dataset, as with ``dataset.set_epoch(epoch)``.
        is_current = saved["is_open"] and saved["number"] > 0
        self._position.return_to(position, [self.loader], Source(iterate, self.iterate), compares=is_current)
        # ``is_exact`` is False after rescaling. Tracked ``loaders`` have compared their data themselves.
        is_comparable = is_current and position["is_exact"] and not position["loaders"]
        if is_comparable and saved["first_checksums"] and self._first_checksums:
            findings.data_compared(saved["first_checksums"] == self._first_checksums)
        batches.held = deque(untrained)
        self.length = self.measure()

    def _restore_counters(self, state: Pass, saved: FollowedRecord) -> None:
        state.number = saved["number"]
        state.serial = saved["serial"]
        state.offset = saved["offset"]
        state.is_inner = saved["is_inner"]
        state.is_exhausted = saved["is_exhausted"]
        state.fetched = saved["position"]["batches"]
        state.untrained = saved["untrained"]
        self.training_passes = list(saved["trained"])
        self._rng_before_fetch = dict(saved["random"])
        state.has_trained = state.number in self.training_passes

    def _replayed(self, source: Iterator[Any], untrained: deque[Any], omitted: int) -> Iterator[Any]:
        """Fetch one batch per item, from its recorded RNG state, and append it to ``untrained``."""
        index = 0
        with suppress(StopIteration):
            while True:
                self._restore_rng(index)
                batch = next(source)
                untrained.append(batch)
                if not self._has_data_loader and not index:
                    self._first_checksums = _checksums(batch)
                # For Accelerate's dispatcher, the replay omits fetches after the first. See ``dispatch``.
                if index == 0:
                    index += omitted
                index += 1
                yield None

    def _restore_rng(self, index: int) -> None:
        if index in self._rng_before_fetch:
            rng.restore_sources(self._rng_before_fetch[index], self._generators)

    def restore_attributes(self, saved: FollowedRecord) -> None:
        """Restore the dataset, the sampler and the wrappers without reading any data."""
        position = _position_in(saved)
        layers = self._position.layers
        if position["is_exact"]:
            records = [record for record in position["loaders"] if not record.get("has_ended")]
            for tracker, record in zip(layers.trackers.values(), records, strict=False):
                tracker.attributes.apply(record["attributes"])
            layers.wrappers.apply(position["wrappers"])


def _position_in(saved: FollowedRecord) -> PositionRecord:
    """Return a copy of the position, with the entries that an earlier release stored next to it."""
    position = saved["position"].copy()
    if "wrappers" in saved:
        position["wrappers_at_start"] = saved["wrappers_at_start"]
        if position["is_exact"]:
            position["wrappers"] = saved["wrappers"]
    return position


def rescaled(saved: FollowedRecord, length: int | None, factor: float, per_step: int) -> FollowedRecord:
    """Return the record for the same share of a pass that has ``factor`` times as many batches."""
    batches = int((saved["position"]["batches"] - saved["untrained"]) * factor)
    if saved["is_open"]:
        # Leave the pass at least one batch, and resume at the start of a step.
        batches = min(batches, length - 1) if length else batches
        batches -= batches % per_step
    elif saved["is_exhausted"]:
        batches = length or batches
    return {**saved, "untrained": 0, "position": for_other_ranks(saved["position"], batches)}


def _checksums(batch: Any) -> list[int]:
    with skipping_unusual_values():
        return checksums_of(batch)
    return []
