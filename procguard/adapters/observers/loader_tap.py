"""Records what a ``DataLoader`` has drawn, so that another process can return it to the same place.

A *pass* is one iteration over the loader. A *draw* takes the indices of one batch from the sampler, and
without workers also loads it. Workers and wrappers draw ahead of the training loop, so a resume repeats the
last draws, each from the *moment* at which it began: the states of all generators. Earlier draws load
nothing.

This module subclasses PyTorch's private iterators, which keeps the loader and its sampler as they are.
"""

from __future__ import annotations

import os
import threading
import weakref
import zlib
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import cache
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset, dataloader, get_worker_info

from procguard.adapters.observers.attributes import Attributes
from procguard.adapters.patching import replaced
from procguard.adapters.torch import internals
from procguard.adapters.torch.checkpointing.generators import FrequentReader, restore_generators
from procguard.adapters.torch.checkpointing.model_state import fingerprint

LOOKAHEAD = 2
"""How many batches a wrapper, such as Accelerate's, may hold that the training loop has not received."""


def attributes_of(loader: Any, sampling: Any = None) -> Attributes:
    roots = {"dataset": getattr(loader, "dataset", None), "collate": getattr(loader, "collate_fn", None)}
    return Attributes(lambda: roots | {"loader": sampling}, data=roots, is_loader=True)


class Tap:
    """The record of one loader.

    Attributes:
        plan: a result of ``state``, which the next pass repeats.
        total: the batches that all passes have yielded.
        check: changes if the pass yields other data.
    """

    def __init__(self, loader: DataLoader[Any]) -> None:
        self.attributes = attributes_of(loader, [loader.generator, loader._index_sampler])
        self.loader, self.generators = weakref.ref(loader), FrequentReader()
        self._initial_order = self.attributes.sequences()
        self.is_stream = isinstance(loader.dataset, IterableDataset)
        self.is_persistent = bool(loader.persistent_workers and loader.num_workers)
        self.plan: dict[str, Any] | None = None
        self.total = self.yielded = self.drawn = self.placeholders = self.base_seed = 0
        self.is_exhausted, self.check = True, [0, 0]
        self._plan: dict[str, Any] = {}
        self._moments: dict[int, Any] = {}
        self._workers: dict[int, Any] = {}
        """The generators of each worker before the first batch that this pass has loaded."""
        self._recent: dict[int, deque[tuple[int, Any]]] = {}
        self._lost_workers = False

    def rewind(self) -> None:
        """Undo a pass that a restarted framework has begun before the resume."""
        self.attributes.load_state_dict(self._initial_order, is_whole=False, keeps=False)
        if (loader := self.loader()) is not None:
            loader._iterator = None  # persistent workers that have started cannot be restored

    def begin_pass(self) -> None:
        self._plan, self.plan = self.plan or {}, None
        # Workers that were ahead of an interrupted pass have drawn numbers for batches that never arrived.
        self._lost_workers = self._plan.get("lost_workers", self.is_persistent and not self.is_exhausted)
        latest = self._worker_states(self.yielded) if self.is_persistent else {}
        self._workers, self._recent = self._plan.get("workers", latest), {}
        self._restore(self._plan.get("start"))
        self._start, self._moments = self._moment(is_whole=True), {}
        self.yielded = self.drawn = 0
        self.is_exhausted, self.check = False, [0, 0]
        self.placeholders = self._plan.get("placeholders", 0)

    @property
    def is_skipping(self) -> bool:
        return bool(self.drawn < self._plan.get("skipped", 0))

    def draw(self, next_index: Callable[[], Any]) -> Any:
        self._restore(self._plan.get("moments", {}).get(self.drawn))
        if not self.drawn or not self.is_skipping:
            self._moments[self.drawn] = self._moment(is_whole=not self.drawn)
        try:
            index = next_index()
        finally:
            self.drawn += 1
        self.check[0] = zlib.crc32(repr(index).encode(), self.check[0])
        return index

    def skip(self, next_index: Callable[[], Any]) -> int:
        """Make the draws whose batches were trained before the resume. Return their number."""
        before = self.drawn
        while self.is_skipping:
            self.draw(next_index)
            self.yielded += 1
        return self.drawn - before

    def record(self, batch: Any, sent: _WorkerState | None = None) -> None:
        if sent is not None:
            self._recent.setdefault(sent.worker, deque(maxlen=LOOKAHEAD + 1)).append(
                (self.yielded, sent.state)
            )
        if self.is_stream:
            leaves = internals.tree_leaves(getattr(batch, "data", batch))
            self.check[1] = fingerprint(each for each in leaves[:4] if isinstance(each, torch.Tensor))
        self.yielded, self.total = self.yielded + 1, self.total + 1
        for number in [each for each in self._moments if 0 < each < self.yielded - LOOKAHEAD]:
            del self._moments[number]

    def state(self, placeholders: int, ahead: int | None) -> dict[str, Any]:
        """Return the plan for the current pass.

        Args:
            placeholders: how many batches the training loop has received.
            ahead: how many more a wrapper holds. None if a resume must load every batch again.
        """
        skipped = 0 if ahead is None else max(0, self.yielded - ahead)
        moments = {number: each for number, each in self._moments.items() if not number or number >= skipped}
        now = self.attributes.state_dict()
        workers = self._worker_states(skipped)
        return {
            "start": self._saved(self._start),
            "moments": {number: self._saved(each) for number, each in moments.items()},
            "skipped": skipped,
            "placeholders": 0 if ahead is None else placeholders,
            "base_seed": self.base_seed,
            "workers": {worker: self._saved(each) for worker, each in workers.items()},
            "lost_workers": self._lost_workers and (ahead is None or skipped < len(workers)),
            "check": list(self.check),
            "now": now,
        }

    def state_between_passes(self, *, only_generators: bool) -> dict[str, Any]:
        plan = {"before": self.attributes.generators() if only_generators else self.attributes.state_dict()}
        if not self.is_persistent:
            return plan
        workers = {worker: self._saved(each) for worker, each in self._worker_states(self.yielded).items()}
        return plan | {"base_seed": self.base_seed, "workers": workers, "lost_workers": not self.is_exhausted}

    def before_workers_start(self) -> None:
        if self.plan is not None and "before" in self.plan:
            self.attributes.load_state_dict(self.plan["before"], is_whole=False)
            if self.is_persistent:  # the earlier process reused its workers, and drew no seed for them
                self.plan = self.plan | {"start": self._moment(is_whole=True)}
        elif self.plan is not None:  # workers get a copy of the dataset
            self._restore(self.plan["start"])

    def _worker_states(self, before: int) -> dict[int, Any]:
        states = dict(self._workers)
        for worker, recent in self._recent.items():
            for state in [state for number, state in recent if number < before][-1:]:
                states[worker] = state
        return states

    def _moment(self, *, is_whole: bool) -> dict[str, Any]:
        attributes = self.attributes.state_dict() if is_whole else self.attributes.generators()
        return {
            "generators": self.generators.read(),
            "attributes": attributes,
            "numbers": self.attributes.numbers(),
        }

    def _saved(self, moment: dict[str, Any]) -> dict[str, Any]:
        """A callback may have changed a dataset since the moment, which neither a draw nor a worker saw."""
        attributes = self.attributes.with_numbers(moment["attributes"], moment.get("numbers", {}))
        return {"generators": _compact(moment)["generators"], "attributes": attributes}

    def _restore(self, moment: dict[str, Any] | None) -> None:
        if moment is not None:
            self.attributes.load_state_dict(moment["attributes"], is_whole=False)
            self.generators.restore(moment["generators"])


def _compact(moment: dict[str, Any]) -> dict[str, Any]:
    """A snapshot copies one array much faster than the 625 numbers of Python's generator."""
    python = moment["generators"]["python"]
    python["words"] = np.asarray(python["words"], dtype=np.int64)
    return moment


@dataclass
class _WorkerState:
    worker: int
    state: dict[str, Any]


class _Worker:
    """Runs in a loader's worker. Restores its generators, and sends them along with each batch."""

    def __init__(self, loader: DataLoader[Any], states: dict[int, Any]) -> None:
        self._initialize, self._collate, self._states = loader.worker_init_fn, loader.collate_fn, states

    def initialize(self, worker: int) -> None:
        if self._initialize is not None:
            self._initialize(worker)
        roots = {"dataset": getattr(get_worker_info(), "dataset", None), "collate": self._collate}
        self._attributes = Attributes(lambda: roots, data=roots, is_loader=True)
        self._worker, self._generators = worker, FrequentReader()
        if state := self._states.get(worker):
            self._attributes.load_state_dict(_converted(state["attributes"]), is_whole=False)
            restore_generators(_converted(state["generators"]), 0)

    def collate(self, samples: Any) -> tuple[Any, _WorkerState]:
        batch = self._collate(samples)
        state = {"generators": self._generators.read(), "attributes": self._attributes.state_dict()}
        state["numbers"] = self._attributes.numbers()
        state["generators"].pop("cuda", None)
        return batch, _WorkerState(self._worker, _converted(_compact(state), to_arrays=True))


def _converted(value: Any, *, to_arrays: bool = False) -> Any:
    """Convert the states of PyTorch's generators, since a worker sends each tensor in a shared file."""
    if isinstance(value, torch.Tensor) and to_arrays:
        return value.numpy()
    if isinstance(value, np.ndarray) and value.dtype == np.uint8 and not to_arrays:
        return torch.from_numpy(value.copy())
    if isinstance(value, dict):
        return {key: _converted(each, to_arrays=to_arrays) for key, each in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value)(_converted(each, to_arrays=to_arrays) for each in value)
    return value


class _InProcessIterator(dataloader._SingleProcessDataLoaderIter):  # type: ignore[misc]
    def __init__(self, loader: DataLoader[Any], tap: Tap) -> None:
        self._tap = tap
        tap.before_workers_start()
        tap.begin_pass()
        super().__init__(loader)

    def _next_index(self) -> Any:
        return self._tap.draw(super()._next_index)

    def __next__(self) -> Any:
        if self._tap.placeholders:
            self._tap.skip(super()._next_index)
            return _placeholder(self._tap)
        with listening(None):  # a dataset may iterate over a loader of its own
            batch = super().__next__()
        self._tap.record(batch)
        return batch


class _WorkerIterator(dataloader._MultiProcessingDataLoaderIter):  # type: ignore[misc]
    def __init__(self, loader: DataLoader[Any], tap: Tap) -> None:
        self._tap = tap
        tap.before_workers_start()
        worker = _Worker(loader, (tap.plan or {}).get("workers", {}))
        own = loader.worker_init_fn, loader.collate_fn
        loader.worker_init_fn, loader.collate_fn = worker.initialize, worker.collate
        try:
            super().__init__(loader)
        finally:
            loader.worker_init_fn, loader.collate_fn = own

    @property
    def _base_seed(self) -> int:
        return self._tap.base_seed

    @_base_seed.setter
    def _base_seed(self, drawn: int) -> None:
        self._tap.base_seed = (self._tap.plan or {}).get("base_seed", drawn)

    def _reset(self, loader: DataLoader[Any], first_iter: bool = False) -> None:
        if not first_iter and (listener := current_listener()):
            listener(self._tap)
        self._tap.begin_pass()
        super()._reset(loader, first_iter)

    def _next_index(self) -> Any:
        for _ in range(self._tap.skip(super()._next_index) % self._num_workers):
            next(self._worker_queue_idx_cycle)  # each batch goes to the worker that had it before
        return self._tap.draw(super()._next_index)

    def __next__(self) -> Any:
        if self._tap.placeholders:
            return _placeholder(self._tap)
        try:
            batch, sent = super().__next__()
        except StopIteration:
            self._tap.is_exhausted = True
            raise
        self._tap.record(batch, sent)
        self._tap.is_exhausted = not self._task_info
        return batch


def _placeholder(tap: Tap) -> dict[str, Any]:
    tap.placeholders, tap.total = tap.placeholders - 1, tap.total + 1
    return {}


_taps = weakref.WeakKeyDictionary[Any, Tap]()
_listeners: dict[tuple[int, int], Callable[[Tap], None] | None] = {}


def tap_of(loader: DataLoader[Any]) -> Tap:
    if loader not in _taps:
        _taps[loader] = Tap(loader)
    return _taps[loader]


def current_listener() -> Callable[[Tap], None] | None:
    return _listeners.get((os.getpid(), threading.get_ident()))


def listening(listener: Callable[[Tap], None] | None) -> AbstractContextManager[None]:
    """Tap the loaders that begin a pass in this thread, however they are wrapped, and pass on their taps."""
    _install()
    return replaced(_listeners, {(os.getpid(), threading.get_ident()): listener})


@cache
def _install() -> None:
    original = DataLoader._get_iterator

    def get_iterator(loader: DataLoader[Any]) -> Any:
        if (listener := current_listener()) is None:
            return original(loader)
        listener(tap := tap_of(loader))
        if not loader.num_workers:
            return _InProcessIterator(loader, tap)
        loader.check_worker_number_rationality()
        return _WorkerIterator(loader, tap)

    DataLoader._get_iterator = get_iterator
