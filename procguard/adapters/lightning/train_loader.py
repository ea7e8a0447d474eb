"""The endless iterator from which Lightning's training loop takes the current step's batches."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from procguard.adapters.torch import ElasticLoader


class TrainLoader:
    """A training loader without a length, because the batches per epoch depend on the number of replicas.

    Args:
        loader: provides the batches and starts the steps.
        begin: called when a loop begins to iterate.
        before: called before each batch is taken from ``loader``.
        after: called after each batch is taken, before Lightning receives it.
    """

    def __init__(
        self,
        loader: ElasticLoader,
        begin: Callable[[], None],
        before: Callable[[], None],
        after: Callable[[], None],
    ) -> None:
        self.loader = loader
        self._begin = begin
        self._before = before
        self._after = after

    @property
    def dataset(self) -> Any:
        return self.loader.dataset

    @property
    def epochs_after_step(self) -> int:
        """The number of complete epochs if the current step commits."""
        sampler = self.loader.sampler
        if self.loader.is_streaming:
            return self.loader.epoch + sampler.step_ends_epoch
        return sampler.order.epochs_before(sampler.step_shares.stop)

    def __iter__(self) -> TrainLoader:
        self._begin()
        return self

    def __next__(self) -> Any:
        self._before()
        batch = self.loader.take()
        self._after()
        return batch
