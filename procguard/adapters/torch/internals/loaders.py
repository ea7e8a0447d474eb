"""The private iterators of ``DataLoader``. Subclassing them keeps a loader and its sampler as they are.

``state.data.tracker.LoaderTracker`` documents the methods of ``tracker``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch.utils.data import DataLoader, dataloader


def index_sampler(loader: DataLoader[Any]) -> Any:
    return loader._index_sampler


def stop_persistent_workers(loader: DataLoader[Any]) -> None:
    loader._iterator = None


def track_iterators(find_tracker: Callable[[DataLoader[Any]], Any]) -> None:
    """From now on, a loader for which ``find_tracker`` returns a tracker gets an iterator that calls it."""
    original = DataLoader._get_iterator

    def get_iterator(loader: DataLoader[Any]) -> Any:
        if (tracker := find_tracker(loader)) is None:
            return original(loader)
        if not loader.num_workers:
            return _InProcessIterator(loader, tracker)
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
        for _ in range(self._tracker.skip(super()._next_index) % self._num_workers):
            next(self._worker_queue_idx_cycle)  # each batch goes to the worker that had it before
        return self._tracker.draw(super()._next_index)

    def __next__(self) -> Any:
        if self._tracker.take_placeholder():
            return {}
        try:
            batch, sent = super().__next__()
        except StopIteration:
            self._tracker.set_idle(True)
            raise
        self._tracker.record(batch, sent)
        self._tracker.set_idle(not self._task_info)
        return batch
