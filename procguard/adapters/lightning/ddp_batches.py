"""Lists the batches that all ranks of a Lightning DDP job load in an epoch, step by step.

``DDPLikeStrategy`` uses this list as its batch sampler, so that each step has the samples that it has under
DDP, however many replicas are alive.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler, SequentialSampler

from procguard.adapters.torch.replicas.data.custom_order import WholeSteps
from procguard.errors import UsageError


class DDPBatches(WholeSteps):
    """A batch sampler that yields the first batch of every rank, then the second of every rank, and so on.

    If an epoch ends within an accumulation, its last step is filled with *padding* batches, whose loss must
    not count.

    Args:
        ranks: The number of ranks of the DDP job.
        limit: The Trainer's ``limit_train_batches``.
        seed: The seed of the ``DistributedSampler`` that Lightning would add, or None if it would add none.
    """

    def __init__(
        self, loader: DataLoader[Any], ranks: int, accumulation: int, limit: float, seed: int | None
    ) -> None:
        source: Any = loader.batch_sampler
        if source is None:
            raise UsageError("the DataLoader has batch_size=None; set batch_size or batch_sampler")
        self._ranks = ranks
        self._seed = seed
        self._epoch = 0
        self._is_batched = type(source) is not BatchSampler
        self.sampler = source if self._is_batched else source.sampler
        """Yields samples, or whole batches if the script has its own batch sampler."""
        self.batch_size = 1 if self._is_batched else source.batch_size
        self._drops_batch = not self._is_batched and source.drop_last
        drops_samples = False
        # ``__iter__`` shuffles and divides as a ``DistributedSampler`` does, so the samplers that it replaces
        # become plain ranges. A ``_seed`` of None means no shuffling.
        if type(self.sampler) is DistributedSampler:
            self._seed = self.sampler.seed if self.sampler.shuffle else None
            drops_samples = self.sampler.drop_last
            self.sampler = range(len(source.sampler.dataset))
        elif self._is_batched:
            self._seed = None
        elif seed is not None and isinstance(self.sampler, (RandomSampler, SequentialSampler)):
            # Lightning's sampler shuffles the training data even if the script's loader does not.
            self.sampler = range(len(loader.dataset))
        self._items_per_rank = _divide(len(self.sampler), ranks, drops_samples)
        batches = _divide(self._items_per_rank, self.batch_size, self._drops_batch)
        self.batches_per_rank = min(batches, limit) if isinstance(limit, int) else int(batches * limit)
        if not self.batches_per_rank:
            raise UsageError(
                f"an epoch has no batch, with {batches} batches per rank and limit_train_batches={limit}; "
                "use more data, a smaller batch size or a higher limit"
            )
        self._rounds = -(-self.batches_per_rank // accumulation) * accumulation
        """The batches per rank, including the padding, which repeats the last real batch."""

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch

    def __len__(self) -> int:
        return self._rounds * self._ranks

    def is_padding(self, index: int) -> bool:
        """Whether a batch, counted from the start of the job, only fills a step."""
        return index % len(self) >= self.batches_per_rank * self._ranks

    def __iter__(self) -> Iterator[Sequence[int]]:
        items = list(self.sampler)
        if self._seed is not None:
            generator = torch.Generator().manual_seed(self._seed + self._epoch)
            items = [
                items[at] for at in torch.randperm(len(items), generator=generator, device="cpu").tolist()
            ]
        size = self._items_per_rank * self._ranks
        items = (items * -(-size // len(items)))[:size]  # DistributedSampler repeats the first items
        stride = self.batch_size * self._ranks
        for round_ in range(self._rounds):
            start = min(round_, self.batches_per_rank - 1) * stride
            for rank in range(self._ranks):
                batch = items[start + rank : start + stride : self._ranks]
                yield batch[0] if self._is_batched else batch


def _divide(count: int, size: int, drops_rest: bool) -> int:
    return count // size if drops_rest else -(-count // size)
