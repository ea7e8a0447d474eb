"""The private iterators of ``DataLoader``. Subclassing them keeps a loader and its sampler as they are.

``state.data.tracker.LoaderTracker`` documents the methods of ``tracker``.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, IterDataPipe, dataloader

OpenFetcher = Callable[[], tuple[Any, Callable[[Any], Any]]]
"""Begins an iteration over a stream. Returns its iterator, and the function that loads a batch from it."""
_create_fetcher = dataloader._DatasetKind.create_fetcher


def index_sampler(loader: DataLoader[Any]) -> Any:
    return loader._index_sampler


def stop_persistent_workers(loader: DataLoader[Any]) -> None:
    loader._iterator = None


def is_seekable(loader: DataLoader[Any]) -> bool:
    """Return whether the loader has a stream whose batches a resume can skip where they are loaded."""
    is_stream = isinstance(loader.dataset, IterableDataset) and not isinstance(loader.dataset, IterDataPipe)
    return is_stream and getattr(loader, "in_order", True)


def replace_fetchers(collate: Any, create: Callable[[Any, OpenFetcher], Any]) -> None:
    """Call in a worker. ``collate`` tells its loader from those that the dataset has itself."""

    def create_fetcher(kind: Any, dataset: Any, is_batched: bool, collate_fn: Any, drop_last: bool) -> Any:
        arguments = kind, dataset, is_batched, collate_fn, drop_last
        if collate_fn != collate:
            return _create_fetcher(*arguments)
        return create(dataset, partial(open_plain_fetcher, *arguments))

    dataloader._DatasetKind.create_fetcher = staticmethod(create_fetcher)


def open_plain_fetcher(*arguments: Any) -> tuple[Any, Callable[[Any], Any]]:
    fetcher = _create_fetcher(*arguments)
    return fetcher.dataset_iter, fetcher.fetch


def track_iterators(find_tracker: Callable[[DataLoader[Any]], Any]) -> None:
    """From now on, a loader for which ``find_tracker`` returns a tracker gets an iterator that calls it."""
    original = DataLoader._get_iterator

    def get_iterator(loader: DataLoader[Any]) -> Any:
        if (tracker := find_tracker(loader)) is None:
            return original(loader)
        if not loader.num_workers:
            return (_InProcessStream if is_seekable(loader) else _InProcessIterator)(loader, tracker)
        loader.check_worker_number_rationality()
        return _WorkerIterator(loader, tracker)

    DataLoader._get_iterator = get_iterator


class _InProcessIterator(dataloader._SingleProcessDataLoaderIter):
    def __init__(self, loader: DataLoader[Any], tracker: Any) -> None:
        self._tracker = tracker
        tracker.before_iterator(loader)
        tracker.begin_pass()
        super().__init__(loader)

    def _next_index(self) -> Any:
        return self._tracker.draw(super()._next_index)

    def __next__(self) -> Any:
        if self._tracker.take_placeholder():
            self._tracker.skip(super()._next_index)
            return {}
        with self._tracker.loading():
            batch = super().__next__()
        self._tracker.record(batch)
        return batch


class _InProcessStream(dataloader._SingleProcessDataLoaderIter):
    def __init__(self, loader: DataLoader[Any], tracker: Any) -> None:
        self._tracker = tracker
        tracker.before_iterator(loader)
        tracker.begin_pass()
        dataloader._BaseDataLoaderIter.__init__(self, loader)  # its subclass only adds the fetcher
        options = self._auto_collation, self._collate_fn, self._drop_last
        open_fetcher = partial(open_plain_fetcher, self._dataset_kind, self._dataset, *options)
        self._dataset_fetcher = tracker.stream_reader(self._dataset, open_fetcher)

    def _next_index(self) -> Any:
        return self._tracker.draw(super()._next_index)

    def __next__(self) -> Any:
        tracker, reader = self._tracker, self._dataset_fetcher
        if tracker.take_placeholder():
            return {}
        with tracker.loading():
            if tracker.must_seek:
                tracker.seek(lambda requests: {0: reader.seek(requests[0])}, self._next_index())
            if tracker.head:
                return tracker.head.pop(0)
            batch = super().__next__()
        tracker.record(batch, bookmark=reader.new_bookmark)
        return batch


class SeededIterator(dataloader._MultiProcessingDataLoaderIter):
    """``choose_seed`` gets the seed that was drawn for the workers, and returns the one to use."""

    def __init__(self, loader: DataLoader[Any], choose_seed: Callable[[int], int]) -> None:
        self.choose_seed = choose_seed
        super().__init__(loader)

    @property
    def _base_seed(self) -> int:
        return self._chosen_seed

    @_base_seed.setter
    def _base_seed(self, drawn: int) -> None:
        self._chosen_seed: int = self.choose_seed(drawn)


class _WorkerIterator(SeededIterator):
    def __init__(self, loader: DataLoader[Any], tracker: Any) -> None:
        self._tracker = tracker
        worker = tracker.before_iterator(loader)
        own = loader.worker_init_fn, loader.collate_fn
        loader.worker_init_fn, loader.collate_fn = worker.initialize, worker.collate
        try:
            super().__init__(loader, tracker.choose_base_seed)
        finally:
            loader.worker_init_fn, loader.collate_fn = own

    def _reset(self, loader: DataLoader[Any], first_iter: bool = False) -> None:
        if not first_iter:
            self._tracker.before_reuse()
        self._tracker.begin_pass()
        super()._reset(loader, first_iter)

    def _next_index(self) -> Any:
        if self._tracker.must_seek:
            turns = self._tracker.seek(self.ask_workers, self._tracker.draw(super()._next_index))
        else:
            turns = self._tracker.skip(super()._next_index)
        for _ in range(turns % self._num_workers):
            next(self._worker_queue_idx_cycle)  # each batch goes to the worker that had it before
        return self._tracker.draw(super()._next_index)

    def ask_workers(self, requests: dict[int, Any]) -> dict[int, Any]:
        for worker, request in requests.items():
            self._index_queues[worker].put((worker, request))
        replies = dict(self._get_data() for _ in requests)
        for reply in replies.values():
            if isinstance(reply, dataloader.ExceptionWrapper):
                reply.reraise()
        return replies

    def __next__(self) -> Any:
        if self._tracker.take_placeholder():
            return {}
        if self._tracker.head:
            return self._tracker.head.pop(0)
        try:
            batch, sent = super().__next__()
        except StopIteration:
            self._tracker.set_idle(True)
            raise
        self._tracker.record(batch, sent, sent.bookmark)
        self._tracker.set_idle(not self._task_info)
        return batch
