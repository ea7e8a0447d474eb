"""Follows one ``DataLoader``, so that a restarted process can return it to the same batch.

Suppose that a prefetching *wrapper*, such as Accelerate's, sits between the loader and the training loop.

1. The loop calls ``iter`` inside ``listening``, so the loader gets an iterator from ``internals.loaders``.
   That calls ``before_iterator`` and ``begin_pass``. A *pass* is one iteration over the loader.
2. For each batch, the iterator calls ``draw`` for the sampler's indices, and ``record`` once it is loaded.
3. At a snapshot, the loop has received 10 batches and the wrapper holds the 11th. ``Journal`` calls
   ``save(received=10, ahead=1)``, which stores ``skipped=10`` and ``placeholders=10``.
4. After a restart, a *replay* repeats the loop's calls. The callback of ``listening`` puts the record in
   ``resume``, so step 1 now restores the start of the pass. ``skip`` makes 10 draws without loading samples.
   The iterator yields 10 dummies (*placeholders*), which advance the wrapper, and really loads the 11th
   batch.

A replay repeats the calls since the *origin*, usually the start of the epoch. If a wrapper keeps its iterator
across epochs and had taken 30 batches by then, ``skipped`` is 40, but ``placeholders`` is still 10.

A *stream* (an ``IterableDataset``) has no indices to skip. In step 4, ``seek`` loads a *bookmark* (its saved
``state_dict()``), or else reads it from the start.
"""

from __future__ import annotations

import ast
import logging
import os
import threading
import weakref
import zlib
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, suppress
from functools import cache
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

from procguard.adapters.patching import replaced
from procguard.adapters.torch import internals
from procguard.adapters.torch.internals import loaders
from procguard.adapters.torch.state import objects, rng
from procguard.adapters.torch.state.data.contents import index_as_text, watch_batch
from procguard.adapters.torch.state.data.first_batch import FirstBatch
from procguard.adapters.torch.state.data.recording.loader_states import LoaderStates
from procguard.adapters.torch.state.data.recording.pass_log import PassLog
from procguard.adapters.torch.state.data.records import (
    BATCH_CHECK,
    Bookmark,
    LoaderRecord,
    RandomState,
    ReloadRecord,
    WorkersRecord,
    new_pass,
    without_placeholders,
)
from procguard.adapters.torch.state.data.stream_log import Ask
from procguard.adapters.torch.state.data.streams import StreamReader
from procguard.adapters.torch.state.data.turns import Turns
from procguard.adapters.torch.state.data.worker_log import LOOKAHEAD, LOST_WORKERS, WorkerLog
from procguard.adapters.torch.state.data.workers import Worker, WorkerState, is_cheap, loader_attributes
from procguard.adapters.torch.state.graph import Node
from procguard.system.logs import once_per_console

CHECKED_ELEMENTS = 64

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class LoaderTracker:
    """Coordinates the records of one loader: its ``PassLog``, ``WorkerLog`` and ``FirstBatch``."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        # The loader and its objects. ``is_data`` marks those of the dataset and the collate function.
        sampling = [loader.generator, loaders.index_sampler(loader)]
        self.attributes = loader_attributes(loader.dataset, loader.collate_fn, sampling)
        self.loader = weakref.ref(loader)
        self._twin = loaders.twin_of(loader)
        """Stands in for a loader that the script has dropped while it still reads the iterator."""
        self.is_stream = isinstance(loader.dataset, IterableDataset)
        self.is_seekable = loaders.is_seekable(loader)
        self.is_ordered = getattr(loader, "in_order", True) or loader.num_workers < 2
        self._has_workers = bool(loader.num_workers)
        self.samplers = {
            path: node.get for path, node in self.attributes.graph.nodes.items() if not node.is_data
        }
        """Weak references to the objects that choose the indices, by path."""
        libraries = {objects.library_of(type(get())) for get in self.samplers.values()}
        self._has_custom_sampler = not libraries <= {"torch", "accelerate"}
        self._initial_order = self.attributes.capture(_is_order, declared=False)

        # What training records.
        self._states = LoaderStates(self.attributes)
        self._pass = PassLog(
            self._states, workers=loader.num_workers, is_stream=self.is_stream, lookahead=LOOKAHEAD
        )
        self._workers = WorkerLog(is_persistent=bool(loader.persistent_workers and loader.num_workers))
        parts = [node.get() for node in self.attributes.graph.nodes.values()]
        self._first_transforms = list(filter(callable, parts)) if self._workers.is_persistent else []
        """Persistent workers keep a transform that the script replaces, so a resume needs it for them."""
        self.first_batch = FirstBatch(self.attributes)
        """Lets a resume load one batch again, to check that the data is still the same."""
        self.iterator: Callable[[], Any] = lambda: None
        self.total = 0
        """The batches that all passes have yielded."""
        self._first_tensor: Callable[[], Any] = lambda: None
        """A weak reference into the pass's first batch. If it stays alive, a wrapper may cache batches."""
        self.was_carried_over = False
        self._at_origin: ReloadRecord | None = None
        """Where the pass was at the origin, if it began earlier. See ``carry_over``."""

        # Reasons for an inexact resume, which ``caveats`` reports.
        self.has_overlapping_passes = False
        self.has_unsaved_list = False
        self.unsaved_data: list[str] = []

        # What a replay sets before a pass begins.
        self.resume: LoaderRecord | None = None
        self.spent: int | None = None
        """Set in place of ``resume`` if only the length of the pass was saved. See ``begin_spent_pass``."""
        self.loads_iterated = False
        """Whether streams and samplers get a ``load_state_dict`` call before the replay."""
        self.needs_real_placeholder = False
        """Whether the placeholder must be a real batch, because a wrapper's error could not be retried."""
        self.report_progress: Callable[[], None] = lambda: None

        # The replay in progress.
        self.placeholder: Any = {}
        self._real_placeholder: Any = None
        self.must_seek = False
        self.has_used_bookmark = False
        self.head: list[Any] = []
        """A stream's first batches, which the iterator yields again. See ``save_dispatched``."""

    @property
    def check(self) -> list[int]:
        """Two checksums, which change if the pass yields other data."""
        return self._pass.check

    @property
    def can_skip(self) -> bool:
        return self.is_seekable or not self.is_stream

    @property
    def loaded(self) -> int:
        """How many batches of the current pass this process has loaded."""
        return max(0, self._pass.yielded - (self._pass.replayed["skipped"] if self._pass.replayed else 0))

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

    # --- beginning a pass -----------------------------------------------------------------------------

    def before_iterator(self, loader: DataLoader[Any]) -> Worker:
        """Restore the dataset, of which the workers will get a copy. Returns the code that runs in them."""
        resume = self.resume
        if resume is not None:
            self._restore_dataset(loader, resume)
            if self._workers.is_persistent:
                self.resume = self._restore_for_persistent_workers(resume)
        if self._workers.is_persistent:
            self._workers.dataset = self.attributes.capture(lambda node, *_: node.is_data, declared=True)
        if resume is None:
            return Worker(loader, states={})
        if first_batch := resume.get("first_batch"):
            with self.loading():
                self.first_batch.compare(loader, first_batch)
        saved_workers = resume["workers"]
        saved_pass = resume["current_pass"]
        return Worker(
            loader,
            states={} if saved_workers is None else saved_workers["states"],
            seeks=saved_pass is not None and saved_pass.get("stream") is not None,
        )

    def _restore_dataset(self, loader: DataLoader[Any], resume: LoaderRecord) -> None:
        saved_pass = resume["current_pass"]
        if saved_pass is None:  # saved between two passes
            self.attributes.apply(resume["attributes"])
            return
        if self.needs_real_placeholder and saved_pass["placeholders"]:
            self.placeholder = self._load_real_placeholder(loader)
        self._restore(saved_pass["start"])

    def _restore_for_persistent_workers(self, resume: LoaderRecord) -> LoaderRecord:
        """Give the dataset the attributes that the saved job's workers copied, perhaps many epochs ago.

        Returns a record that always has a pass, to whose start ``begin_pass`` returns once the new workers
        have their copies. That also undoes the draw of their seed, which reused workers did not need.
        """
        start = self._states.read_all()
        saved_workers = resume["workers"]
        if saved_workers is not None and saved_workers["dataset"] is not None:
            self.attributes.apply(saved_workers["dataset"])
        return {**resume, "current_pass": resume["current_pass"] or new_pass(self._states.stored(start))}

    def choose_base_seed(self, drawn: int) -> int:
        saved = None if self.resume is None else self.resume["workers"]
        self._workers.base_seed = drawn if saved is None else saved["base_seed"]
        return self._workers.base_seed

    def before_reuse(self) -> None:
        """Report that the loader begins another pass without a new iterator, as with persistent workers."""
        if listener := current_listener():
            listener(self)

    def begin_pass(self, iterator: Any) -> None:
        """Reset the counters for a new pass. If ``resume`` is set, restore the start of the saved pass."""
        self.iterator = weakref.ref(iterator)
        self._first_tensor = lambda: None
        resume, self.resume = self.resume, None
        replayed = None if resume is None else resume["current_pass"]
        workers = None if resume is None else resume["workers"]
        shares_stream = self.is_stream and self._pass.readers > 1
        self._workers.begin_pass(workers, self._pass.yielded, shares_stream=shares_stream)
        if replayed is not None:
            self._restore(replayed["start"])
        self.first_batch.begin_pass(is_replayed=replayed is not None)
        self._pass.begin(replayed)
        self.must_seek = self.is_seekable and replayed is not None and replayed.get("stream") is not None
        self.has_used_bookmark = False
        self._at_origin = None if replayed is None else replayed.get("reload")
        turns = None if replayed is None else replayed.get("turns")
        # ``Turns`` records when a custom sampler reshuffles, which restarts the checksum of the indices. So a
        # pass that was saved without that record continues without it.
        lacks_turns = replayed is not None and replayed["check"] is not None and turns is None
        if self._has_custom_sampler and not lacks_turns:
            self._pass.turns = Turns(self.samplers, self.first_batch.generators, turns)

    def stream_reader(self, dataset: Any, open_fetcher: loaders.OpenFetcher) -> StreamReader:
        return StreamReader(
            dataset,
            open_fetcher,
            self.attributes,
            lambda: self._states.read_cheap(is_cheap, declared=False),
            shares_rng=True,
            is_resuming=self.must_seek,
        )

    # --- loading a batch ------------------------------------------------------------------------------

    def draw(self, next_index: Callable[[], Any]) -> Any:
        """Return the sampler's next indices, and record the state before. A replay restores it first."""
        if self.is_stream and self._has_workers and self._pass.drawn:
            # The index carries no information, and the workers' timing decides how many there are.
            return next_index()
        if self._pass.replayed is not None and self._pass.drawn in self._pass.replayed["draws"]:
            self._restore(self._pass.replayed["draws"][self._pass.drawn])
        is_first_load = not (self._pass.drawn or self._pass.is_skipping or self.is_stream)
        index = self._pass.draw(next_index)
        # A resume loads the first batch again as a check. With workers, that needs to know which one has
        # loaded it, and from which state.
        if is_first_load and not self._has_workers:
            self.first_batch.requested_in_process(index)
        elif is_first_load and self.is_ordered and not self._workers.are_lost:
            self.first_batch.requested(index, self._workers.states_before(0).get(0), self._workers.base_seed)
        return index

    def loading(self) -> AbstractContextManager[None]:
        return listening(None)  # a dataset may iterate over a loader of its own

    def record(self, batch: Any, sent: WorkerState | None = None, bookmark: Bookmark | None = None) -> None:
        """Count a loaded batch, and keep the state that its worker or its stream has sent along."""
        self.first_batch.arrived(batch)
        if not self._pass.yielded:
            self._first_tensor = watch_batch(batch)
        if sent is not None:
            self._workers.record(self._pass.yielded, sent)
            self.has_unsaved_list |= sent.has_unsaved_list
        if self.is_stream:
            self._pass.stream.record(0 if sent is None else sent.worker, bookmark)
            self._pass.check[BATCH_CHECK] = sample_checksum(
                internals.tree_leaves(getattr(batch, "data", batch))[:4]
            )
        self._pass.batch_loaded()
        self.total += 1

    def batch_discarded(self, sent: WorkerState) -> None:
        self._workers.record_discarded(sent)

    def set_idle(self, is_idle: bool) -> None:
        """Record whether the training loop has received every batch that the workers were asked for."""
        self._workers.is_idle = is_idle

    # --- saving -------------------------------------------------------------------------------------

    def save(self, received: int, ahead: int | None, *, may_reload: bool = False) -> LoaderRecord:
        """Return the record of the current pass.

        Args:
            received: how many batches the training loop has received since the origin.
            ahead: how many more a wrapper holds. None if a resume must load every batch again.
            may_reload: whether a wrapper may reject the placeholders. The record then also has the state
                from which to load real batches instead.
        """
        self._pass.observe_wrappers(received, ahead)
        if ahead is None:
            record = self._save_pass(skipped=0, placeholders=0, loads_all=True, may_reload=True)
            return without_placeholders(record)
        skipped = max(0, self._pass.yielded - ahead)
        placeholders = received
        if self.is_stream:
            # A stream has no indices to compare, so the replay really loads the last received batch. That
            # needs the state before it, which is known only if this process has loaded that batch.
            has_loaded_last = skipped > 0 and self.loaded > ahead
            compared = min(received, 1 if has_loaded_last else 0)
            skipped -= compared
            placeholders -= compared
        return self._save_pass(skipped, placeholders, may_reload=may_reload)

    def save_dispatched(self, skipped: int, head: int) -> LoaderRecord:
        """Like ``save``, for Accelerate's dispatcher, which needs its first fetch again after a resume.

        A resume therefore yields the first ``head`` of the ``skipped`` batches again.
        """
        return self._save_pass(min(skipped, self._pass.yielded), placeholders=0, head=head)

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
        current = self._pass.save(skipped=skipped, placeholders=placeholders, head=head)
        if may_reload:
            current["reload"] = self._at_origin or self._reload_record(skipped=0)
        loads_all |= self.is_stream  # if its bookmarks fail
        workers = self._workers_record(0 if loads_all else skipped)
        # Unknown starting states no longer matter once each worker has sent its state with a skipped batch.
        workers["are_lost"] = self._workers.are_lost and (loads_all or skipped < len(workers["states"]))
        return LoaderRecord(
            attributes=attributes,
            current_pass=current,
            workers=workers,
            total=self.total,
            first_batch=self.first_batch.save(self._states.stored, is_in_pass=True),
        )

    def _reload_record(self, skipped: int) -> ReloadRecord:
        """Return where a replay begins to load real batches if a wrapper rejects the placeholders."""
        self.attributes.find_changes()
        states = self._workers_record(0 if self.is_stream else skipped)["states"]
        return ReloadRecord(skipped=skipped, states=states, stream=self._pass.stream_record(skipped))

    def save_between_passes(self, *, with_attributes: bool) -> LoaderRecord:
        """Return the record of a loader that is not being read.

        ``with_attributes`` is False for an evaluation's loader, and after training has ended. Of the
        attributes, the record then keeps only the generators.
        """
        attributes = self.attributes.save()
        if not with_attributes:
            attributes = self.attributes.capture(_is_generator, declared=False)
        workers = self._workers_between_passes() if self._workers.is_persistent else None
        if self.resume is not None:  # the loader has had no pass since the resume
            workers = self.resume["workers"]
        first_batch = (
            self.first_batch.save(self._states.stored, is_in_pass=False) if with_attributes else None
        )
        return LoaderRecord(
            attributes=attributes,
            current_pass=None,
            workers=workers,
            total=self.total,
            first_batch=first_batch,
        )

    def _workers_between_passes(self) -> WorkersRecord:
        """Return the record of persistent workers, which may be ahead of a loop that has left its pass.

        Waiting for their states would delay training, so a resume loads their extra batches again instead.
        """
        record = self._workers_record(self._pass.yielded)
        requests = loaders.undelivered_requests(self.iterator())
        if requests is not None and not self.is_stream:
            with suppress(TypeError):  # such indices cannot be stored
                record["undelivered"] = [(worker, index_as_text(index)) for worker, index in requests]
                record["are_lost"] = False
        return record

    def carry_over(self) -> None:
        """Record where the current pass is, because the origin moves to this instant.

        This happens when an epoch begins, and a wrapper still holds its ``self.it = iter(loader)``.
        """
        self.was_carried_over = True
        self._at_origin = self._reload_record(self._pass.yielded)
        self._first_tensor = lambda: None

    def _workers_record(self, before: int) -> WorkersRecord:
        """Return the workers' states before the batch with the number ``before``."""
        workers = self._workers
        return WorkersRecord(
            base_seed=workers.base_seed,
            states={
                worker: self._states.stored(state) for worker, state in workers.states_before(before).items()
            },
            dataset=workers.dataset and self.attributes.changed_part(workers.dataset),
            # After a ``break``, workers finish batches that never arrive, so their states are unknown.
            are_lost=not workers.is_idle,
        )

    # --- replaying ------------------------------------------------------------------------------------

    def rewind(self) -> None:
        """Undo a pass that a restarted framework has begun before the resume."""
        # ``marks=False`` keeps these members from counting as changed by training.
        self.attributes.apply(self._initial_order, marks=False)
        if (loader := self.loader()) is not None:
            loaders.stop_persistent_workers(loader)  # workers that have started cannot be restored

    def reopen(self, taken: int) -> None:
        """Turn the running iterator into that of the saved pass, and advance it by ``taken`` batches.

        A restarted script may have begun a pass before the resume, as ``zip(loader_a, loader_b)`` does. The
        ``zip`` cannot be given another iterator, so this one is initialized again in place.
        """
        iterator = self.iterator()
        loader = self.loader()
        first_tensor = self._first_tensor
        loaders.reopen(iterator, self._twin if loader is None else loader)
        if list(islice(iterator, taken)):
            self._first_tensor = first_tensor  # the wrappers have got that batch, not its repetition

    def begin_spent_pass(self, loader: DataLoader[Any]) -> tuple[int, Any]:
        """Return the length of a finished pass, and one batch that the iterator repeats that often.

        If ``while True: yield from loader`` was in its fifth pass, the first four only have to advance that
        generator.
        """
        count = self.spent or 0
        self.spent = None
        return count, self._load_real_placeholder(loader) if count else None

    def take_undelivered(self) -> list[tuple[int, Any]]:
        """Return the worker and the indices of each batch to discard before this pass loads its own."""
        requests = self._workers.undelivered
        self._workers.undelivered = []
        # An edit of the script may have reduced ``num_workers``.
        return [(worker, ast.literal_eval(text)) for worker, text in requests if worker < self._pass.readers]

    def report_lost_workers(self) -> None:
        _log.warning(LOST_WORKERS, f"a loader of {type(self._twin.dataset).__name__}")

    def skip(self, next_index: Callable[[], Any]) -> int:
        """Make the draws whose batches were trained before the resume. Return their number."""
        before = self._pass.drawn
        while self._pass.is_skipping:
            self.draw(next_index)
            self._pass.yielded += 1
            self.report_progress()
        return self._pass.drawn - before

    def seek(self, ask: Ask, index: Any) -> int:
        """Move a stream past the batches that were trained before the resume. Return the next reader."""
        assert self._pass.replayed is not None
        self.must_seek = False
        self.head, replies = self._pass.stream.seek(ask, index, self.report_progress)
        self.has_used_bookmark = any(reply.has_used_bookmark for reply in replies)
        self._pass.drawn = self._pass.yielded = self._pass.replayed["skipped"]
        if self.head:
            self.total += self._pass.yielded
        for state in filter(None, (reply.worker_state for reply in replies)):
            self._workers.record(self._pass.yielded - 1, state)
        return self._pass.stream.next_reader

    def take_placeholder(self, iterator: Any) -> bool:
        """Return whether the next batch was trained before the resume, and need not be loaded."""
        if iterator is not self.iterator() and current_listener():
            self.has_overlapping_passes = True
        if not self._pass.placeholders_left:
            return False
        self._pass.placeholders_left -= 1
        self.total += 1
        return True

    def end_replay(self) -> None:
        """Finish skipping, and stop yielding placeholders.

        No placeholder may reach training, even if the wrappers have taken fewer batches than before.
        """
        loaders.catch_up(self.iterator())
        self._pass.placeholders_left = 0
        self.placeholder = {}
        self._real_placeholder = None

    def _load_real_placeholder(self, loader: DataLoader[Any]) -> Any:
        if self._real_placeholder is None:
            with self.loading(), rng.preserved(self.first_batch.generators):
                self._real_placeholder = loaders.untracked_batch(loader)
        return self._real_placeholder

    def _restore(self, state: RandomState) -> None:
        self._states.restore(state, iterated=self.loads_iterated)


def _is_order(node: Node, value: Any, has_changed: bool) -> bool:
    """Select the members in which a sampler may keep its order of the samples."""
    return bool(node.path) and not node.is_data and isinstance(value, (list, np.ndarray, torch.Tensor))


def _is_generator(node: Node, value: Any, has_changed: bool) -> bool:
    return not isinstance(value, (int, float, str, bytes, type(None))) and is_cheap(node, value, has_changed)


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
"""The callback of ``listening``. It is unrelated to the listener process."""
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
