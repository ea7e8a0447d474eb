"""Adapts ``ElasticLoader`` to Lightning's training loop.

Fetching a step's first batch starts the step, and only its quorum shows whether the step ends the epoch. So
``ProcGuardStrategy`` passes three callbacks. They turn off Lightning's prefetching, record its counters
before a step, and after a fetch tell it whether the epoch ends, going by ``epochs_after_step``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from procguard.adapters.torch import ElasticLoader


class TrainLoader:
    """An endless iterator over training batches, with callbacks around each fetch.

    It has no ``__len__``, because the number of batches per epoch depends on how many replicas are alive.
    """

    def __init__(
        self,
        loader: ElasticLoader,
        on_iter: Callable[[], None],
        before_fetch: Callable[[], None],
        after_fetch: Callable[[], None],
    ) -> None:
        self.loader = loader
        self._on_iter = on_iter
        self._before_fetch = before_fetch
        self._after_fetch = after_fetch

    @property
    def dataset(self) -> Any:
        return self.loader.dataset

    @property
    def epochs_after_step(self) -> int:
        """The number of epochs that will be complete if the current step succeeds."""
        sampler = self.loader.sampler
        if self.loader.is_streaming:
            return self.loader.epoch + 1 if sampler.step_ends_epoch else self.loader.epoch
        # ``step_shares`` is the range of the job's data that all replicas together train on in this step.
        return sampler.order.epochs_before(sampler.step_shares.stop)

    def __iter__(self) -> TrainLoader:
        self._on_iter()
        return self

    def __next__(self) -> Any:
        self._before_fetch()
        batch = self.loader.take()
        self._after_fetch()
        return batch
