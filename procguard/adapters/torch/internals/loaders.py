"""The private iterators of ``DataLoader``. Subclassing them keeps a loader and its sampler as they are.

Each subclass reports to a ``state.data.tracker.LoaderTracker``. A *pass* (one iteration over the loader)
begins with ``before_iterator``, or ``before_reuse`` for persistent workers, and then ``begin_pass``. For each
batch, ``draw`` takes the indices from the sampler, and ``record`` counts the loaded batch.

After a restart, a *replay* returns a pass to its saved position, such as batch 40:

1. ``skip`` draws the first 40 batches' indices, and loads nothing.
2. ``take_placeholder`` is true for 40 requests. They get a dummy, which advances any wrappers of the loader.
3. The next request loads a real batch.

A *stream* (an ``IterableDataset``) has no indices to skip. It has ``must_seek`` set, and ``seek`` moves it to
batch 40. ``tracker.head`` then holds any first batches that must be delivered again. A *fetcher* is the
object with which PyTorch turns indices into a batch.
"""

from __future__ import annotations

import copy
import gc
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from torch.utils.data import DataLoader, Dataset, IterableDataset, IterDataPipe, dataloader

OpenFetcher = Callable[[], tuple[Any, Callable[[Any], Any]]]
"""Begins an iteration over a stream. Returns its iterator, and the function that loads a batch from it."""
_create_fetcher = dataloader._DatasetKind.create_fetcher
WORKERS_KEY = "_iterator"
"""The attribute in which a loader keeps its persistent workers. Each ``iter`` begins a new pass with them."""
_ARGUMENTS = vars(DataLoader(Dataset[Any]())).keys() - {WORKERS_KEY}


def is_iterator(value: Any) -> bool:
    return isinstance(value, dataloader._BaseDataLoaderIter)


def keeps_iterator(loader: DataLoader[Any]) -> bool:
    """Return whether the loader holds an iterator besides that of its persistent workers."""
    return any(is_iterator(value) for key, value in vars(loader).items() if key != WORKERS_KEY)


def existing_iterators() -> list[Any]:
    """Return the plain ``DataLoader`` iterators of this process. This is slow."""
    kinds = (dataloader._SingleProcessDataLoaderIter, dataloader._MultiProcessingDataLoaderIter)
    return [referrer for referrer in gc.get_referrers(*kinds) if type(referrer) in kinds]


def batches_read(iterator: Any) -> int:
    return getattr(iterator, "_num_yielded", 0)  # its constructor may have failed


def twin_of(loader: DataLoader[Any]) -> DataLoader[Any]:
    """Return a plain loader with the same arguments, which keeps no iterator and so no workers alive."""
    twin: DataLoader[Any] = object.__new__(DataLoader)
    vars(twin).update({name: value for name, value in vars(loader).items() if name in _ARGUMENTS})
    return twin


def untracked_batch(loader: DataLoader[Any]) -> Any:
    """Load a first batch, with an iterator that the loader does not keep."""
    if loader.num_workers:
        return next(dataloader._MultiProcessingDataLoaderIter(loader), {})
    return next(dataloader._SingleProcessDataLoaderIter(loader), {})


def index_sampler(loader: DataLoader[Any]) -> Any:
    return loader._index_sampler


def stop_persistent_workers(loader: DataLoader[Any]) -> None:
    loader._iterator = None


def is_seekable(loader: DataLoader[Any]) -> bool:
    """Return whether the loader has a stream whose batches a resume can skip where they are loaded."""
    is_stream = isinstance(loader.dataset, IterableDataset) and not isinstance(loader.dataset, IterDataPipe)
    return is_stream and getattr(loader, "in_order", True)


def replace_fetchers(collate: Any, create: Callable[[Any, OpenFetcher], Any]) -> None:
    """In a worker, make ``create`` build the fetchers of the loader whose collate function is ``collate``.

    Any loaders that the dataset has itself keep their plain fetchers.
    """

    def create_fetcher(
        kind: Any, dataset: Any, auto_collation: bool, collate_fn: Any, *args: Any, **kwargs: Any
    ) -> Any:
        arguments = kind, dataset, auto_collation, collate_fn, *args
        if collate_fn != collate:
            return _create_fetcher(*arguments, **kwargs)
        return create(dataset, partial(open_plain_fetcher, *arguments, **kwargs))

    dataloader._DatasetKind.create_fetcher = staticmethod(create_fetcher)


def open_plain_fetcher(*arguments: Any, **kwargs: Any) -> tuple[Any, Callable[[Any], Any]]:
    fetcher = _create_fetcher(*arguments, **kwargs)
    return fetcher.dataset_iter, fetcher.fetch


def track_iterators(find_tracker: Callable[[DataLoader[Any]], Any]) -> None:
    """From now on, a loader for which ``find_tracker`` returns a tracker gets an iterator that calls it."""
    original = DataLoader._get_iterator

    def get_iterator(loader: DataLoader[Any], *args: Any, **kwargs: Any) -> Any:
        if (tracker := find_tracker(loader)) is None:
            return original(loader, *args, **kwargs)
        loader.check_worker_number_rationality()
        iterator = iterator_class(loader, tracker)(loader, tracker, *args, **kwargs)
        iterator.further_arguments = args, kwargs  # for ``reopen``
        return iterator

    DataLoader._get_iterator = get_iterator


def iterator_class(loader: DataLoader[Any], tracker: Any) -> Any:
    if tracker.spent is not None:
        return _SpentIterator
    if loader.num_workers:
        return _WorkerIterator
    return _InProcessStream if is_seekable(loader) else _InProcessIterator


def reopen(iterator: Any, loader: DataLoader[Any]) -> None:
    """Make a tracked iterator begin a new pass, in place.

    A script's generator that is suspended in ``yield from loader`` cannot be given another iterator.
    """
    tracker = iterator._tracker
    args, kwargs = iterator.further_arguments
    if isinstance(iterator, _WorkerIterator):
        iterator._shutdown_workers()
    vars(iterator).clear()
    tracker.before_reuse()
    iterator.__class__ = iterator_class(loader, tracker)
    iterator.__init__(loader, tracker, *args, **kwargs)
    iterator.further_arguments = args, kwargs
    if loader.persistent_workers and loader.num_workers:
        loader._iterator = iterator


def catch_up(iterator: Any) -> None:
    """Skip the trained batches now, in case the replay requests none. Workers do so when they start."""
    if isinstance(iterator, (_InProcessIterator, _InProcessStream)):
        with suppress(StopIteration):  # the data has become shorter, which the replay's checks report
            iterator.catch_up()


def undelivered_requests(iterator: Any) -> list[tuple[int, Any]] | None:
    """Return the worker and the indices of each batch that is loaded ahead, or None if they are unknown."""
    if not isinstance(iterator, _WorkerIterator):
        return None
    return [(task[0], iterator.indices[number]) for number, task in iterator._task_info.items()]


class _SpentIterator(dataloader._BaseDataLoaderIter):
    """Replays a pass that was over long before the resume, by repeating one batch.

    With ``while True: yield from loader``, one epoch has many passes. The replay must take that generator
    through all of them, but of an old pass, only the number of batches matters (``tracker.spent``).
    """

    def __init__(self, loader: DataLoader[Any], tracker: Any, *_: Any, **__: Any) -> None:
        self._tracker = tracker
        self._index_sampler = loader._index_sampler
        self.remaining, self.batch = tracker.begin_spent_pass(loader)

    def _reset(self, loader: DataLoader[Any], first_iter: bool = False, *_: Any, **__: Any) -> None:
        reopen(self, loader)

    def __next__(self) -> Any:
        if not self.remaining:
            raise StopIteration
        self.remaining -= 1
        return copy.copy(self.batch)


class _InProcessIterator(dataloader._SingleProcessDataLoaderIter):
    """The tracked iterator of a loader without workers, unless it reads a seekable stream."""

    def __init__(self, loader: DataLoader[Any], tracker: Any, *args: Any, **kwargs: Any) -> None:
        self._tracker = tracker
        tracker.before_iterator(loader)
        tracker.begin_pass(self)
        super().__init__(loader, *args, **kwargs)

    def _next_index(self, *args: Any, **kwargs: Any) -> Any:
        return self._tracker.draw(partial(super()._next_index, *args, **kwargs))

    def catch_up(self) -> None:
        self._tracker.skip(super()._next_index)

    def __next__(self) -> Any:
        self.catch_up()
        if self._tracker.take_placeholder(self):
            return copy.copy(self._tracker.placeholder)
        with self._tracker.loading():
            batch = super().__next__()
        self._tracker.record(batch)
        return batch


class _InProcessStream(dataloader._SingleProcessDataLoaderIter):
    """The tracked iterator of a loader that reads a seekable stream without workers."""

    def __init__(self, loader: DataLoader[Any], tracker: Any, *args: Any, **kwargs: Any) -> None:
        self._tracker = tracker
        tracker.before_iterator(loader)
        tracker.begin_pass(self)
        # The direct base class only adds the fetcher.
        dataloader._BaseDataLoaderIter.__init__(self, loader, *args, **kwargs)
        options = self._auto_collation, self._collate_fn, self._drop_last
        open_fetcher = partial(open_plain_fetcher, self._dataset_kind, self._dataset, *options)
        self._dataset_fetcher = tracker.stream_reader(self._dataset, open_fetcher)

    def _next_index(self, *args: Any, **kwargs: Any) -> Any:
        return self._tracker.draw(partial(super()._next_index, *args, **kwargs))

    def catch_up(self) -> None:
        tracker = self._tracker
        reader = self._dataset_fetcher
        if tracker.must_seek:
            with tracker.loading():
                tracker.seek(lambda requests: {0: reader.seek(requests[0])}, self._next_index())

    def __next__(self) -> Any:
        tracker = self._tracker
        reader = self._dataset_fetcher
        if tracker.take_placeholder(self):
            return copy.copy(self._tracker.placeholder)
        self.catch_up()
        with tracker.loading():
            if tracker.head:
                return tracker.head.pop(0)
            batch = super().__next__()
        tracker.record(batch, bookmark=reader.new_bookmark)
        return batch


class SeededIterator(dataloader._MultiProcessingDataLoaderIter):
    """An iterator with workers whose base seed can be overridden.

    ``choose_seed`` gets the seed that was drawn for the workers, and returns the one to use.
    """

    def __init__(
        self, loader: DataLoader[Any], choose_seed: Callable[[int], int], *args: Any, **kwargs: Any
    ) -> None:
        self.choose_seed = choose_seed
        super().__init__(loader, *args, **kwargs)

    @property
    def _base_seed(self) -> int:
        return self._chosen_seed

    @_base_seed.setter
    def _base_seed(self, drawn: int) -> None:
        self._chosen_seed: int = self.choose_seed(drawn)


class _WorkerIterator(SeededIterator):
    """The tracked iterator of a loader with workers. Each batch arrives with its worker's state."""

    is_discarding = False

    def __init__(self, loader: DataLoader[Any], tracker: Any, *args: Any, **kwargs: Any) -> None:
        self._tracker = tracker
        self.indices: dict[int, Any] = {}
        """The indices of the batches that the workers were asked for, by PyTorch's task number."""
        worker = tracker.before_iterator(loader)
        own = loader.worker_init_fn, loader.collate_fn
        loader.worker_init_fn = worker.initialize
        loader.collate_fn = worker.collate
        try:
            super().__init__(loader, tracker.choose_base_seed, *args, **kwargs)
        finally:
            loader.worker_init_fn, loader.collate_fn = own

    def _reset(self, loader: DataLoader[Any], first_iter: bool = False, *args: Any, **kwargs: Any) -> Any:
        if not first_iter:
            self._tracker.before_reuse()
        self._tracker.begin_pass(self)
        if not first_iter:
            # A task is ``(worker,)``, or ``(worker, result)`` once that has arrived. PyTorch's ``_reset``
            # drains the other results through ``_get_data``, before it requests the first new index.
            for task in self._task_info.values():
                self.discard(task[-1])
        self.is_discarding = not first_iter
        return super()._reset(loader, first_iter, *args, **kwargs)

    def _get_data(self, *args: Any, **kwargs: Any) -> Any:
        number, result, *others = super()._get_data(*args, **kwargs)
        if self.is_discarding:
            self.discard(result)
        return number, result, *others

    def discard(self, result: Any) -> None:
        """Report the worker's state after a batch that will never be delivered.

        Persistent workers finish the batches of a pass that was left early, which advances their RNG.
        """
        if isinstance(result, (tuple, list)):
            self._tracker.batch_discarded(result[1])

    def _next_index(self, *args: Any, **kwargs: Any) -> Any:
        next_index = partial(super()._next_index, *args, **kwargs)
        self.is_discarding = False
        self.load_undelivered()
        if self._tracker.must_seek:
            skipped_workers = self._tracker.seek(self.ask_workers, self._tracker.draw(next_index))
        else:
            skipped_workers = self._tracker.skip(next_index)
        for _ in range(skipped_workers % self._num_workers):
            next(self._worker_queue_idx_cycle)  # each batch goes to the worker that had it before
        index = self._tracker.draw(next_index)
        self.indices = {number: self.indices[number] for number in self._task_info}
        self.indices[self._send_idx] = index
        return index

    def load_undelivered(self) -> None:
        """After a restart, load and discard the batches that the saved job's workers had loaded ahead."""
        requests = self._tracker.take_undelivered()
        for worker, index in requests:
            self._index_queues[worker].put((worker, index))
        for _ in requests:
            _, result, *_ = self._get_data()
            if isinstance(result, dataloader.ExceptionWrapper):
                self._tracker.report_lost_workers()
            self.discard(result)

    def ask_workers(self, requests: dict[int, Any]) -> dict[int, Any]:
        """Send each worker its request in place of indices, and wait for all replies."""
        for worker, request in requests.items():
            self._index_queues[worker].put((worker, request))
        replies = dict(self._get_data()[:2] for _ in requests)
        for reply in replies.values():
            if isinstance(reply, dataloader.ExceptionWrapper):
                reply.reraise()
        return replies

    def __next__(self) -> Any:
        if self._tracker.take_placeholder(self):
            return copy.copy(self._tracker.placeholder)
        if self._tracker.head:
            return self._tracker.head.pop(0)
        try:
            batch, worker_state = super().__next__()
        except StopIteration:
            self._tracker.set_idle(True)
            raise
        self._tracker.record(batch, worker_state, worker_state.bookmark)
        self._tracker.set_idle(not self._task_info)  # whether no worker has a batch outstanding
        return batch
