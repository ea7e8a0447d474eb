"""Runs in the workers of a ``DataLoader``: restores their state, and sends it along with each batch.

A worker's state is its RNG state, and the scalars and RNGs of its copy of the dataset. ``collate`` returns
``(batch, state)``, and the tracked iterator in the main process takes the state off again. After a restart,
``initialize`` restores it. The entry ``declared`` has the dataset's own ``state_dict()``. That can be large,
so ``WorkerChanges`` supplies it only if loading samples changes it.

A *stream* is an ``IterableDataset``. If it is *seekable* (read in order, and not a DataPipe), ``Worker`` also
replaces PyTorch's fetcher, so that a resume can move it to a saved batch with a ``Seek``.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from procguard.adapters.torch.internals import loaders
from procguard.adapters.torch.state import rng
from procguard.adapters.torch.state.attributes import Attributes
from procguard.adapters.torch.state.data.records import Bookmark, RandomState
from procguard.adapters.torch.state.data.streams import Seek, StreamReader
from procguard.adapters.torch.state.data.worker_changes import WorkerChanges
from procguard.adapters.torch.state.graph import Node
from procguard.adapters.torch.state.shortcuts.scalars import holds_generator
from procguard.adapters.torch.state.values import SCALARS


@dataclass
class WorkerState:
    """What a worker sends with a batch: its state after loading that batch."""

    worker: int
    state: RandomState
    bookmark: Bookmark | None = None
    """A stream's ``state_dict()`` with the checksums that verify it, if this batch has completed those."""
    has_unsaved_list: bool = False
    """Whether loading has changed a list in the dataset that is not saved. The job then warns."""


def loader_attributes(dataset: Any, collate: Any, sampling: Any = None) -> Attributes:
    """Begin to watch the attributes of a loader's dataset, collate function and samplers."""
    roots = {"dataset": dataset, "collate": collate}
    return Attributes(lambda: roots | {"loader": sampling}, data=roots, is_loader=True)


def is_cheap(node: Node, value: Any, has_changed: bool) -> bool:
    """Select the members that are read for every batch: generators, and the scalars of a dataset."""
    if type(value) in SCALARS:
        return node.is_data
    return holds_generator(value)


class Worker:
    """Wraps a loader's ``worker_init_fn`` and ``collate_fn``.

    ``states`` has each worker's saved state, and ``seeks`` is set if the first pass resumes a stream.
    """

    def __init__(
        self, loader: DataLoader[Any], states: dict[int, RandomState], *, seeks: bool = False
    ) -> None:
        self._is_seekable = loaders.is_seekable(loader)
        self._seeks = seeks
        self._is_stream = isinstance(loader.dataset, IterableDataset)
        self._initialize = loader.worker_init_fn
        self._collate = loader.collate_fn
        self._states = states

    def initialize(self, worker: int) -> None:
        if self._initialize is not None:
            self._initialize(worker)
        self._attributes = loader_attributes(getattr(get_worker_info(), "dataset", None), self._collate)
        self._worker = worker
        self._rng = rng.FrequentReader()
        # ``StreamReader`` takes care of a stream's own state.
        self._changes = None if self._is_stream else WorkerChanges(self._attributes)
        if state := self._states.get(worker):
            # ``declared`` was sent unconverted, so its arrays must stay arrays.
            self._attributes.apply(
                _to_tensors(state["attributes"]) | {"declared": state["attributes"]["declared"]}
            )
            rng.restore_generators(_to_tensors(state["rng"]), step=0)
        if self._is_seekable:
            loaders.replace_fetchers(self.collate, self._begin_stream)

    def collate(self, samples: Any) -> Any:
        batch = self._collate(samples)
        # For a seekable stream, ``fetch`` adds the state, together with the stream's own saved position.
        return batch if self._is_seekable else (batch, self._state())

    def _begin_stream(self, dataset: Any, open_fetcher: loaders.OpenFetcher) -> Worker:
        self._reader = StreamReader(
            dataset,
            open_fetcher,
            self._attributes,
            self._rng_and_attributes,
            shares_rng=False,
            is_resuming=self._seeks,
        )
        self._seeks = False
        return self

    def fetch(self, request: Any) -> Any:
        """Handle a request of the main process for a stream."""
        if isinstance(request, Seek):
            reply = self._reader.seek(request)
            reply.worker_state = self._state()
            return reply
        batch = self._reader.fetch(request)
        return batch, self._state(self._reader.new_bookmark)

    def _state(self, bookmark: Bookmark | None = None) -> WorkerState:
        sent = WorkerState(self._worker, _to_arrays(self._rng_and_attributes()), bookmark)
        if self._changes is not None:
            sent.state["attributes"]["declared"] = self._changes.after_batch()
            sent.has_unsaved_list = self._changes.has_unsaved_list
        return sent

    def _rng_and_attributes(self) -> RandomState:
        on_host = {key: state for key, state in self._rng.read().items() if key not in rng.DEVICE_KEYS}
        attributes = self._attributes.capture_cheap(is_cheap, declared=False)
        return RandomState(rng=rng.compact(on_host), attributes=attributes)


def _to_arrays(value: Any) -> Any:
    """Turn the states of PyTorch's generators into arrays, since a worker sends each tensor in a file."""
    if isinstance(value, torch.Tensor):
        return value.numpy()
    if isinstance(value, dict) and not SCALARS.issuperset(map(type, value.values())):
        return {key: _to_arrays(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value)(_to_arrays(item) for item in value)
    return value


def _to_tensors(value: Any) -> Any:
    """Undo ``_to_arrays``. The state of a PyTorch generator is recognized by its dtype."""
    if isinstance(value, np.ndarray) and value.dtype == np.uint8:
        return torch.from_numpy(value.copy())
    if isinstance(value, dict) and not SCALARS.issuperset(map(type, value.values())):
        return {key: _to_tensors(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value)(_to_tensors(item) for item in value)
    return value
