"""Splits an ``IterableDataset`` into shards, and reads them so that any rank can resume them.

A shard is read in *blocks* of consecutive samples. The dataset's ``state_dict()`` is saved after each block,
so another rank can continue there without reading the shard from its start. ``stream_source`` creates the
``Shards``, and ``shard_readers`` reads them.
"""

from __future__ import annotations

import io
from collections.abc import Mapping
from copy import deepcopy
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import ChainDataset

from procguard.adapters.torch import internals
from procguard.adapters.torch.model.seeding import derived_seed, seeded
from procguard.adapters.torch.replicas.data.batch_order import shuffled
from procguard.client.healing.stream import decode, encode
from procguard.errors import UnsupportedState, UsageError

BLOCK_SAMPLES = 32
"""The block size without shuffling. With shuffling, each block holds ``shuffle_buffer`` samples."""
PROBE_BLOCK_SIZE = 7
PROBE_BLOCKS = 3


class Block(NamedTuple):
    samples: list[Any]
    indices: list[int]
    """The position of each sample in its shard."""
    state: bytes
    """The dataset's encoded state after the block. Empty if the shard ended in this block."""


class Shards:
    """Splits a dataset by a Hugging Face-style ``shard`` method, and a ``ChainDataset`` into its members."""

    def __init__(self, dataset: Any, seed: int, shuffle_buffer: int) -> None:
        self.name = type(dataset).__name__
        self.seed = seed
        self.shuffles = shuffle_buffer > 0
        self.block_size = shuffle_buffer or BLOCK_SAMPLES
        self._members = list(dataset.datasets) if isinstance(dataset, ChainDataset) else [dataset]
        if any(map(internals.is_split_by_node, self._members)):
            raise UsageError(
                "the dataset is already divided among ranks, which ElasticLoader does itself; remove "
                "split_dataset_by_node()"
            )
        self._ends = np.cumsum(
            [0, *(member.num_shards if _is_sharded(member) else 1 for member in self._members)]
        )
        self.count = int(self._ends[-1])

    def index(self, epoch: int, shard: int) -> int:
        """Map an index in this epoch's shuffled shard order to the shard's index in the dataset."""
        if not self.shuffles:
            return shard
        return int(shuffled(self.count, self.seed, epoch)[shard])

    def dataset(self, index: int) -> Any:
        number = int(np.searchsorted(self._ends, index, side="right")) - 1
        member = self._members[number]
        if _is_sharded(member):
            return member.shard(member.num_shards, index - int(self._ends[number]))
        return deepcopy(member)

    def probe(self) -> list[Any]:
        """Check that the dataset has samples and that one shard resumes correctly. Return what was read."""
        for shard in range(self.count):
            stream = ShardStream(self, 0, shard, 0, b"")
            blocks = [stream.read(PROBE_BLOCK_SIZE) for _ in range(PROBE_BLOCKS)]
            if not blocks[0].samples:
                continue
            state = blocks[0].state
            for number, expected in enumerate(blocks[1:], 1):
                if not state:
                    break
                resumed = ShardStream(self, 0, shard, number, state).read(PROBE_BLOCK_SIZE)
                if not _equal(resumed.samples, expected.samples):
                    raise UsageError(
                        f"{self.name} yields different samples after load_state_dict(), so a failure would "
                        "lose or repeat some. If it has a shuffle buffer, remove shuffle() and pass "
                        "shuffle_buffer=N to ProcGuard instead. Otherwise, make state_dict() cover all "
                        "buffers and random state, and update it before each yield"
                    )
                state = resumed.state
            return [sample for block in blocks for sample in block.samples]
        raise UsageError(f"{self.name} has no samples in its {self.count} shard(s)")


class ShardStream:
    """Reads one shard. Each block has its own seed, so that random transforms agree on every rank."""

    def __init__(self, shards: Shards, epoch: int, shard: int, block: int, state: bytes) -> None:
        self._shards = shards
        self._epoch = epoch
        self._block = block
        self._index = shards.index(epoch, shard)
        self._has_ended = False
        source: Any = io.BytesIO(state)
        saved = decode(source.readinto, len(state), len(state)) if state else {}
        with seeded(derived_seed(shards.seed, epoch, self._index)):
            dataset = shards.dataset(self._index)
            if hasattr(dataset, "set_epoch"):
                dataset.set_epoch(epoch)
            if "dataset" in saved:
                dataset.load_state_dict(saved["dataset"])
            self._iterator: Any = iter(dataset)
            if "iterator" in saved:
                self._iterator.load_state_dict(saved["iterator"])
        # As in torchdata, the dataset, its iterator or both may hold the state.
        owners = {"dataset": dataset}
        if self._iterator is not dataset:
            owners["iterator"] = self._iterator
        self._stateful = {key: owner for key, owner in owners.items() if _is_stateful(owner)}
        if not self._stateful:
            raise UsageError(
                f"{type(dataset).__name__} is an IterableDataset without state_dict() and load_state_dict(), "
                "so another replica could not resume it; add both methods, or use a dataset with "
                "__getitem__ and __len__"
            )

    def read(self, size: int) -> Block:
        if self._has_ended:
            return Block([], [], b"")
        seed = derived_seed(self._shards.seed, self._epoch, self._index, self._block)
        with seeded(seed):
            samples = list(islice(self._iterator, size))
        first = self._block * size
        self._block += 1
        order = list(range(len(samples)))
        if self._shards.shuffles:
            np.random.RandomState(seed).shuffle(order)
        # Save no state at the end of a shard, because many datasets reset their state there.
        self._has_ended = len(samples) < size
        state = b"" if self._has_ended else self._state()
        return Block([samples[i] for i in order], [first + i for i in order], state)

    def _state(self) -> bytes:
        try:
            encoded = encode({key: owner.state_dict() for key, owner in self._stateful.items()})
        except UnsupportedState as error:
            raise UsageError(f"the state of {self._shards.name} cannot be sent to peers: {error}") from None
        return b"".join(bytes(part) for part in encoded.parts())


def _is_sharded(dataset: Any) -> bool:
    return hasattr(dataset, "num_shards") and hasattr(dataset, "shard")


def _is_stateful(owner: Any) -> bool:
    return hasattr(owner, "state_dict") and hasattr(owner, "load_state_dict")


def _equal(left: Any, right: Any) -> bool:
    """Compare samples recursively. Objects of a type without ``__eq__`` are assumed to be equal."""
    if isinstance(left, Mapping) and isinstance(right, Mapping):
        return _equal(list(left.items()), list(right.items()))
    if isinstance(left, (list, tuple)) and isinstance(right, (list, tuple)):
        return len(left) == len(right) and all(map(_equal, left, right))
    if type(left) is not type(right):
        return False
    if isinstance(left, (torch.Tensor, np.ndarray, float, np.floating)):
        if np.shape(left) != np.shape(right):
            return False
        same = (left == right) | ((left != left) & (right != right))  # noqa: PLR0124  # two NaNs are equal
        return bool(same.all() if hasattr(same, "all") else same)
    if hasattr(left, "__dataclass_fields__"):
        return all(_equal(getattr(left, name), getattr(right, name)) for name in left.__dataclass_fields__)
    defines_equality = any("__eq__" in vars(kind) for kind in type(left).__mro__[:-1])
    return not defines_equality or bool(left == right)
