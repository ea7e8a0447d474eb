"""Records what a ``DataLoader`` has drawn, so that another process can return it to the same place.

A *pass* is one iteration over the loader, and a *draw* takes the indices of one batch from its sampler. For
each pass, the iterator calls ``before_iterator`` (or ``before_reuse``) and ``begin_pass``. For each batch, it
calls ``draw`` and, once the batch is loaded, ``record``.

Workers and wrappers draw ahead of the training loop. A resume therefore repeats the last draws, each from the
RNG state with which it began. Earlier draws load nothing, and yield dummies (*placeholders*). This
repetition is the *replay*. A *stream* (an ``IterableDataset``) has no indices, so it *seeks* instead.

A loader is tracked if it begins a pass inside ``listening``. The *listener* is a callback, unrelated to the
listener process. In a replay, it sets the tracker's ``resume`` before the pass begins.

A *wrapper* is any iterator between the loader and the training loop, such as Accelerate's. A *bookmark* is a
stream's saved state, from which it seeks without reading all earlier batches. ``attributes`` captures and
applies the members of the dataset and the samplers. Its nodes have ``is_data`` unless they belong to the
sampling, and ``declared=True`` adds their ``state_dict()``.
"""

from __future__ import annotations

import os
import threading
import weakref
import zlib
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from itertools import islice
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset

from procguard.adapters.patching import replaced
from procguard.adapters.torch import internals
from procguard.adapters.torch.internals import loaders
from procguard.adapters.torch.state import objects, rng
from procguard.adapters.torch.state.attributes import Selector
from procguard.adapters.torch.state.data.contents import watch_batch
from procguard.adapters.torch.state.data.first_batch import FirstBatch
from procguard.adapters.torch.state.data.records import (
    BATCH_CHECK,
    INDEX_CHECK,
    Bookmark,
    LoaderRecord,
    PassRecord,
    RandomState,
    ReloadRecord,
    StreamRecord,
    WorkersRecord,
    new_pass,
    without_placeholders,
)
from procguard.adapters.torch.state.data.stream_log import Ask, StreamLog
from procguard.adapters.torch.state.data.streams import StreamReader
from procguard.adapters.torch.state.data.turns import Turns
from procguard.adapters.torch.state.data.worker_log import LOOKAHEAD, WorkerLog
from procguard.adapters.torch.state.data.workers import Worker, WorkerState, is_cheap, loader_attributes
from procguard.adapters.torch.state.graph import Node

CHECKED_ELEMENTS = 64


class LoaderTracker:
    """Follows one loader. The iterators of ``internals.loaders`` call it.

    Attributes:
        resume: a result of ``save``, to which the next pass returns.
        loads_iterated: whether a resume gives streams and samplers their declared state before its replay.
        total: the batches that all passes have yielded.
        check: two checksums, which change if the pass yields other data.
        must_seek: whether the iterator has to call ``seek`` before it loads a batch.
        head: the first batches of a stream, which the iterator yields before those after the ``seek``.
        spent: makes the next pass yield only this many placeholders, because it was over long ago.
        placeholder: what a replay yields in place of a trained batch.
        needs_real_placeholder: whether that must be a real batch, because a wrapper's error would be final.
        unsaved_data: the changed attributes of the dataset that the latest record lacks.
        samplers: functions that return the objects which choose the indices, by their path.
    """

    def __init__(self, loader: DataLoader[Any]) -> None:
        sampling = [loader.generator, loaders.index_sampler(loader)]
        self.attributes = loader_attributes(loader.dataset, loader.collate_fn, sampling)
        self.loader = weakref.ref(loader)
        self._twin = loaders.twin_of(loader)
        """Stands in for a loader that the script has dropped while it still reads the iterator."""
        self.is_stream = isinstance(loader.dataset, IterableDataset)
        # Lets a resume load one batch again, to check that the data is still the same.
        self.first_batch = FirstBatch(self.attributes)
        self._has_workers = bool(loader.num_workers)
        self.is_ordered = getattr(loader, "in_order", True) or loader.num_workers < 2
        self.iterator: Callable[[], Any] = lambda: None
        self.spent: int | None = None
        self.placeholder: Any = {}
        self._real_placeholder: Any = None
        self.needs_real_placeholder = self.was_carried_over = False
        self.has_overlapping_passes = self.has_unsaved_list = False
        self.unsaved_data: list[str] = []
        self._first_tensor: Callable[[], Any] = lambda: None
        """A weak reference into the pass's first batch. If it stays alive, a wrapper may cache batches."""
        self.samplers = {
            path: node.get for path, node in self.attributes.graph.nodes.items() if not node.is_data
        }
        libraries = {objects.library_of(type(get())) for get in self.samplers.values()}
        self._has_custom_sampler = not libraries <= {"torch", "accelerate"}
        self._turns: Turns | None = None
        """The inputs of a custom sampler's *turns*: draws that use the RNG, or follow a change of epoch."""
        # Where a replay without placeholders begins. None stands for the start of the pass.
        self._reload: ReloadRecord | None = None
        self.resume: LoaderRecord | None = None
        self.loads_iterated = False
        self.total = 0
        self.check = [0, 0]
        self._initial_order = self.attributes.capture(_is_order, declared=False)
        self._rng = rng.FrequentReader()
        self._workers = WorkerLog(is_persistent=bool(loader.persistent_workers and loader.num_workers))
        parts = [node.get() for node in self.attributes.graph.nodes.values()]
        self._first_transforms = list(filter(callable, parts)) if self._workers.is_persistent else []
        """Persistent workers keep a transform that the script replaces, so a resume needs it for them."""
        self._is_read_ahead = not (loader.num_workers or self.is_stream)
        """Whether a wrapper may load samples in this process before the training loop wants them."""
        self._was_ahead = False
        # In this pass: the batches loaded or skipped, the draws made, and the placeholders still to yield.
        self._yielded = self._drawn = self._placeholders = 0
        self._replayed: PassRecord | None = None
        """The saved pass that the current pass repeats. ``begin_pass`` moves it here from ``resume``."""
        self._draws: dict[int, RandomState] = {}
        """The state before the latest draws, and before draw 0, at which most samplers shuffle."""
        self.is_seekable = loaders.is_seekable(loader)
        self._readers = loader.num_workers or 1
        self.must_seek = self.has_used_bookmark = False
        self.head: list[Any] = []
        self.report_progress: Callable[[], None] = lambda: None
        ranks = dist.get_world_size() if dist.is_initialized() else 1
        self._history = (LOOKAHEAD + 1) * ranks if self.is_stream else LOOKAHEAD
        """How many draws a resume may have to repeat. One rank can read a stream for all."""

    @property
    def can_skip(self) -> bool:
        return self.is_seekable or not self.is_stream

    @property
    def loaded(self) -> int:
        """How many batches of the current pass this process has loaded."""
        return max(0, self._yielded - (self._replayed["skipped"] if self._replayed else 0))

    @property
    def is_first_batch_kept(self) -> bool:
        return self._first_tensor() is not None

    @property
    def has_lost_workers(self) -> bool:
        """Whether the states with which the loader's workers began this pass are unknown."""
        return self._workers.are_lost

    def checksum_of_generators(self) -> int:
        """Return a checksum of the states of the generators that the loader and its dataset hold."""
        checksum = 0
        for leaf in internals.tree_leaves(self.attributes.capture(_is_generator, declared=False)):
            is_array = isinstance(leaf, (torch.Tensor, np.ndarray))
            checksum = zlib.crc32(repr(leaf.tolist() if is_array else leaf).encode(), checksum)
        return checksum

    def carry_over(self) -> None:
        """Record where the current pass is, because it continues into an epoch from which replays start."""
        self.was_carried_over = True
        self._reload = self._reload_record(self._yielded)
        self._first_tensor = lambda: None

    def reopen(self, taken: int) -> None:
        """Make the running iterator begin the pass that a replay expects, after ``taken`` batches."""
        iterator = self.iterator()
        loader = self.loader()
        first_tensor = self._first_tensor
        loaders.reopen(iterator, self._twin if loader is None else loader)
        if list(islice(iterator, taken)):
            self._first_tensor = first_tensor  # the wrappers have got that batch, not its repetition

    def end_replay(self) -> None:
        """Finish skipping, and stop yielding placeholders.

        No placeholder may reach training, even if the wrappers have taken fewer batches than before.
        """
        loaders.catch_up(self.iterator())
        self._placeholders = 0
        self.placeholder = {}
        self._real_placeholder = None

    def rewind(self) -> None:
        """Undo a pass that a restarted framework has begun before the resume."""
        # ``marks=False`` keeps these members from counting as changed by training.
        self.attributes.apply(self._initial_order, marks=False)
        if (loader := self.loader()) is not None:
            loaders.stop_persistent_workers(loader)  # workers that have started cannot be restored

    # --- calls of the iterators ---------------------------------------------------------------------

    def before_iterator(self, loader: DataLoader[Any]) -> Worker:
        """Restore the dataset, of which the workers will get a copy. Returns the code that runs in them."""
        resume = self.resume
        workers = self._workers
        saved = None if resume is None else resume["workers"]
        current = None if resume is None else resume["current_pass"]
        if current is not None:
            if self.needs_real_placeholder and current["placeholders"]:
                self.placeholder = self._load_real_placeholder(loader)
            self._restore(current["start"])
        elif resume is not None:
            self.attributes.apply(resume["attributes"])
        # Persistent workers must get the dataset as it was when the earlier workers started. ``begin_pass``
        # then returns this process's copy to the start of the pass.
        if resume is not None and workers.is_persistent:
            start = self._whole_state()
            if saved is not None and saved["dataset"] is not None:
                self.attributes.apply(saved["dataset"])
            # Between two passes, the earlier process reused its workers, and drew no seed for them.
            self.resume = {**resume, "current_pass": current or new_pass(self._stored(start))}
        if workers.is_persistent:
            workers.dataset = self.attributes.capture(lambda node, *_: node.is_data, declared=True)
        if resume is not None and (first_batch := resume.get("first_batch")):
            with self.loading():
                self.first_batch.compare(loader, first_batch)
        seeks = current is not None and current.get("stream") is not None
        return Worker(loader, {} if saved is None else saved["states"], seeks=seeks)

    def choose_base_seed(self, drawn: int) -> int:
        saved = None if self.resume is None else self.resume["workers"]
        self._workers.base_seed = drawn if saved is None else saved["base_seed"]
        return self._workers.base_seed

    def before_reuse(self) -> None:
        """Report that the loader begins another pass without a new iterator, as with persistent workers."""
        if listener := current_listener():
            listener(self)

    def begin_spent_pass(self, loader: DataLoader[Any]) -> tuple[int, Any]:
        """Return how many batches the pass had, and one that stands in for them."""
        count = self.spent or 0
        self.spent = None
        return count, self._load_real_placeholder(loader) if count else None

    def _load_real_placeholder(self, loader: DataLoader[Any]) -> Any:
        if self._real_placeholder is None:
            with self.loading(), rng.preserved(self.first_batch.generators):
                self._real_placeholder = loaders.untracked_batch(loader)
        return self._real_placeholder

    def begin_pass(self, iterator: Any) -> None:
        """Reset the counters for a new pass. If ``resume`` is set, restore the start of the saved pass."""
        self.iterator = weakref.ref(iterator)
        self._first_tensor = lambda: None
        resume, self.resume = self.resume, None
        self._replayed = replayed = None if resume is None else resume["current_pass"]
        workers = None if resume is None else resume["workers"]
        self._workers.begin_pass(workers, self._yielded, shares_stream=self.is_stream and self._readers > 1)
        if replayed is not None:
            self._restore(replayed["start"])
        self.first_batch.begin_pass(is_replayed=replayed is not None)
        self._start = self._whole_state()
        self._draws = {}
        self._yielded = 0
        self._drawn = 0
        self.check = [0, 0]
        self._placeholders = 0 if replayed is None else replayed["placeholders"]
        stream = None if replayed is None else replayed.get("stream")
        self._stream = StreamLog(self._readers, self._history, stream)
        self.must_seek = self.is_seekable and stream is not None
        self.has_used_bookmark = False
        self._reload = None if replayed is None else replayed.get("reload")
        turns = None if replayed is None else replayed.get("turns")
        # Turns restart the checksum, so a pass that was saved without them continues without them.
        lacks_turns = replayed is not None and replayed["check"] is not None and turns is None
        self._turns = None
        if self._has_custom_sampler and not lacks_turns:
            self._turns = Turns(self.samplers, self.first_batch.generators, turns)

    def batch_discarded(self, sent: WorkerState) -> None:
        self._workers.record_discarded(sent)

    def stream_reader(self, dataset: Any, open_fetcher: loaders.OpenFetcher) -> StreamReader:
        return StreamReader(
            dataset,
            open_fetcher,
            self.attributes,
            lambda: self._state(is_cheap, declared=False),
            shares_rng=True,
            is_resuming=self.must_seek,
        )

    def seek(self, ask: Ask, index: Any) -> int:
        """Move a stream past the batches that were trained before the resume. Return the next reader."""
        assert self._replayed is not None
        self.must_seek = False
        self.head, replies = self._stream.seek(ask, index, self.report_progress)
        self.has_used_bookmark = any(reply.has_used_bookmark for reply in replies)
        self._drawn = self._yielded = self._replayed["skipped"]
        if self.head:
            self.total += self._yielded
        for state in filter(None, (reply.worker_state for reply in replies)):
            self._workers.record(self._yielded - 1, state)
        return self._stream.next_reader

    def draw(self, next_index: Callable[[], Any]) -> Any:
        """Return the sampler's next indices, and record the state before. A replay restores it first."""
        if self.is_stream and self._has_workers and self._drawn:
            # The index carries no information, and the workers' timing decides how many there are.
            return next_index()
        if self._replayed is not None and self._drawn in self._replayed["draws"]:
            self._restore(self._replayed["draws"][self._drawn])
        if not self._drawn:
            self._draws[0] = self._whole_state()
        elif not self._is_skipping:
            # This runs for every batch, so it copies only *cheap* members: RNGs and the dataset's scalars. A
            # batch that was read ahead is loaded again, and needs the dataset's other changes undone too.
            selector = _is_cheap_or_changed if self._is_read_ahead else is_cheap
            self._draws[self._drawn] = self._state(selector, declared=self._is_read_ahead)
        is_first_load = not (self._drawn or self._is_skipping or self.is_stream)
        try:
            with nullcontext() if self._turns is None else self._turns.calling(self._drawn):
                index = next_index()
        finally:
            if self._turns is not None and self._drawn in self._turns:
                self.check[INDEX_CHECK] = 0  # a resume may lack the earlier turns
            self._drawn += 1
        self.check[INDEX_CHECK] = zlib.crc32(repr(index).encode(), self.check[INDEX_CHECK])
        if is_first_load and not self._has_workers:
            self.first_batch.requested_in_process(index)
        elif is_first_load and self.is_ordered and not self._workers.are_lost:
            self.first_batch.requested(index, self._workers.states_before(0).get(0), self._workers.base_seed)
        return index

    def skip(self, next_index: Callable[[], Any]) -> int:
        """Make the draws whose batches were trained before the resume. Return their number."""
        before = self._drawn
        while self._is_skipping:
            self.draw(next_index)
            self._yielded += 1
            self.report_progress()
        return self._drawn - before

    def take_placeholder(self, iterator: Any) -> bool:
        """Return whether the next batch was trained before the resume, and need not be loaded."""
        if iterator is not self.iterator() and current_listener():
            self.has_overlapping_passes = True
        if not self._placeholders:
            return False
        self._placeholders -= 1
        self.total += 1
        return True

    def loading(self) -> AbstractContextManager[None]:
        return listening(None)  # a dataset may iterate over a loader of its own

    def record(self, batch: Any, sent: WorkerState | None = None, bookmark: Bookmark | None = None) -> None:
        """Count a loaded batch, and keep the state that its worker or its stream has sent along."""
        self.first_batch.arrived(batch)
        if not self._yielded:
            self._first_tensor = watch_batch(batch)
        if sent is not None:
            self._workers.record(self._yielded, sent)
            self.has_unsaved_list |= sent.has_unsaved_list
        if self.is_stream:
            self._stream.record(0 if sent is None else sent.worker, bookmark)
            self.check[BATCH_CHECK] = sample_checksum(
                internals.tree_leaves(getattr(batch, "data", batch))[:4]
            )
        self._yielded += 1
        self.total += 1
        for number in [draw for draw in self._draws if 0 < draw < self._yielded - self._history]:
            del self._draws[number]

    def set_idle(self, is_idle: bool) -> None:
        """Record whether the training loop has received every batch that the workers were asked for."""
        self._workers.is_idle = is_idle

    # --- saving -------------------------------------------------------------------------------------

    def save(self, received: int, ahead: int | None, *, may_reload: bool = False) -> LoaderRecord:
        """Return the record of the current pass.

        Args:
            received: how many batches the training loop has received.
            ahead: how many more a wrapper holds. None if a resume must load every batch again.
            may_reload: whether a wrapper may reject the placeholders.
        """
        if ahead:
            self._was_ahead = True
        # If no wrapper has read ahead so far, later draws need not copy the dataset's larger attributes.
        self._is_read_ahead &= self._was_ahead or not received
        if ahead is None:
            return without_placeholders(self._save_pass(0, 0, loads_all=True, may_reload=True))
        skipped = max(0, self._yielded - ahead)
        # A stream has no indices to compare, so its last batch is loaded for the check.
        loaded = min(1, skipped, received, max(0, self.loaded - ahead)) if self.is_stream else 0
        return self._save_pass(skipped - loaded, received - loaded, may_reload=may_reload)

    def save_dispatched(self, skipped: int, head: int) -> LoaderRecord:
        """Like ``save``, for Accelerate's dispatcher, which needs its first fetch again after a resume.

        A resume therefore yields the first ``head`` of the ``skipped`` batches again.
        """
        return self._save_pass(min(skipped, self._yielded), 0, head=head)

    def _save_pass(
        self,
        skipped: int,
        placeholders: int,
        *,
        head: int = 0,
        loads_all: bool = False,
        may_reload: bool = False,
    ) -> LoaderRecord:
        attributes = self.attributes.save()
        self.unsaved_data = self.attributes.unsaved_data(attributes)
        # A resume loads none of the first ``skipped`` batches, so of their draws it needs only draw 0.
        draws = {number: draw for number, draw in self._draws.items() if not number or number >= skipped}
        current = PassRecord(
            start=self._stored(self._start),
            draws={number: self._stored(draw) for number, draw in draws.items()},
            skipped=skipped,
            placeholders=placeholders,
            stream=self._stream_record(skipped, head),
            check=list(self.check),
        )
        if self._turns is not None:
            current["turns"] = self._turns.save()
        if may_reload:
            current["reload"] = self._reload or self._reload_record(0)
        loads_all |= self.is_stream  # if its bookmarks fail
        workers = self._workers_record(0 if loads_all else skipped)
        # Unknown starting states no longer matter once each worker has sent its state with a skipped batch.
        workers["are_lost"] = self._workers.are_lost and (loads_all or skipped < len(workers["states"]))
        return LoaderRecord(
            attributes=attributes,
            current_pass=current,
            workers=workers,
            total=self.total,
            first_batch=self.first_batch.save(self._stored, is_in_pass=True),
        )

    def _stream_record(self, skipped: int, head: int = 0) -> StreamRecord | None:
        if not (self.is_stream and skipped):
            return None
        stream = self._stream.save(skipped, head)
        stream["bookmarks"] = [self._stored_bookmark(bookmark) for bookmark in stream["bookmarks"]]
        return stream

    def _reload_record(self, skipped: int) -> ReloadRecord:
        """Return where a replay begins to load real batches if a wrapper rejects the placeholders."""
        self.attributes.find_changes()
        states = self._workers_record(0 if self.is_stream else skipped)["states"]
        return ReloadRecord(skipped=skipped, states=states, stream=self._stream_record(skipped))

    def save_between_passes(self, *, with_attributes: bool) -> LoaderRecord:
        attributes = self.attributes.save()
        if not with_attributes:
            attributes = self.attributes.capture(_is_generator, declared=False)
        workers = self._workers_record(self._yielded) if self._workers.is_persistent else None
        if self.resume is not None:  # the loader has had no pass since the resume
            workers = self.resume["workers"]
        first_batch = self.first_batch.save(self._stored, is_in_pass=False) if with_attributes else None
        return LoaderRecord(
            attributes=attributes,
            current_pass=None,
            workers=workers,
            total=self.total,
            first_batch=first_batch,
        )

    def _workers_record(self, before: int) -> WorkersRecord:
        workers = self._workers
        return WorkersRecord(
            base_seed=workers.base_seed,
            states={worker: self._stored(state) for worker, state in workers.states_before(before).items()},
            dataset=workers.dataset and self.attributes.changed_part(workers.dataset),
            are_lost=not workers.is_idle,
        )

    @property
    def _is_skipping(self) -> bool:
        return self._replayed is not None and self._drawn < self._replayed["skipped"]

    def _whole_state(self) -> RandomState:
        self.attributes.find_changes()
        return self._state(lambda *_: True, declared=True)

    def _state(self, selector: Selector, *, declared: bool) -> RandomState:
        return RandomState(
            rng=self._rng.read(), attributes=self.attributes.capture(selector, declared=declared)
        )

    def _stored(self, state: RandomState) -> RandomState:
        """Keep the earlier values of all attributes that have changed by now, since a resume loads those."""
        return RandomState(
            rng=rng.compact(state["rng"]), attributes=self.attributes.changed_part(state["attributes"])
        )

    def _stored_bookmark(self, bookmark: Bookmark | None) -> Bookmark | None:
        return None if bookmark is None else {**bookmark, "random": self._stored(bookmark["random"])}

    def _restore(self, state: RandomState) -> None:
        self.attributes.apply(state["attributes"], iterated=self.loads_iterated)
        self._rng.restore(state["rng"])


def _is_order(node: Node, value: Any, has_changed: bool) -> bool:
    """Select the members in which a sampler may keep its order of the samples."""
    return bool(node.path) and not node.is_data and isinstance(value, (list, np.ndarray, torch.Tensor))


def _is_generator(node: Node, value: Any, has_changed: bool) -> bool:
    return not isinstance(value, (int, float, str, bytes, type(None))) and is_cheap(node, value, has_changed)


def _is_cheap_or_changed(node: Node, value: Any, has_changed: bool) -> bool:
    return (has_changed and node.is_data) or is_cheap(node, value, has_changed)


def sample_checksum(leaves: Iterable[Any]) -> int:
    """Return a checksum of a few elements of each tensor. A difference proves that the data has changed."""
    samples: dict[Any, list[torch.Tensor]] = {}
    for leaf in leaves:
        if (
            isinstance(leaf, torch.Tensor)
            and type(flat := leaf.detach()) is torch.Tensor
            and flat.layout is torch.strided
        ):
            sample = flat.reshape(-1)[:: flat.numel() // CHECKED_ELEMENTS + 1].clone()
            samples.setdefault((flat.device, flat.dtype), []).append(sample)
    joined = (torch.cat(sample).cpu().view(torch.uint8).numpy().tobytes() for sample in samples.values())
    return zlib.crc32(b"".join(joined))


Listener = Callable[[LoaderTracker], None]
_trackers = weakref.WeakKeyDictionary[Any, LoaderTracker]()
_listeners: dict[tuple[int, int], Listener | None] = {}
"""By process and thread ID, so that a forked worker inherits none. None while samples are loaded."""


def tracker_of(loader: DataLoader[Any]) -> LoaderTracker:
    if loader not in _trackers:
        _trackers[loader] = LoaderTracker(loader)
    return _trackers[loader]


def current_listener() -> Listener | None:
    return _listeners.get((os.getpid(), threading.get_ident()))


def is_in_request() -> bool:
    """Return whether this thread is serving the training loop, which includes loading its samples."""
    return (os.getpid(), threading.get_ident()) in _listeners


def listening(listener: Listener | None) -> AbstractContextManager[None]:
    """Call ``listener`` with the tracker of each loader that begins a pass in this block and thread."""
    _install()
    return replaced(_listeners, {(os.getpid(), threading.get_ident()): listener})


@cache
def _install() -> None:
    def find_tracker(loader: DataLoader[Any]) -> LoaderTracker | None:
        if (listener := current_listener()) is None:
            # The script may renew such an iterator at any time.
            return _trackers.get(loader) if loaders.keeps_iterator(loader) else None
        tracker = tracker_of(loader)
        listener(tracker)
        return tracker

    loaders.track_iterators(find_tracker)
