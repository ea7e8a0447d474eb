"""``ElasticSampler``: each sample of an epoch is in exactly one committed step, whoever comes and goes.

Which batch is this process's turns out with the quorum of a step, so asking for the batch begins the step.
``Optimizer.zero_grad`` knows of that, and does not begin another.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Iterator, Sized
from typing import Protocol

from torch.utils.data import Sampler

from procguard.adapters.torch.batch_order import BatchOrder, Place
from procguard.adapters.torch.loop import begin_step_for_batch, loop_of
from procguard.errors import ProcGuardError, UsageError

SEED_MAX = 2**32 - 1


class Steps(Protocol):
    """Of the Manager, what is needed here."""

    def start_quorum(self) -> None: ...

    def is_in_step(self) -> bool: ...

    def steps_begun(self) -> int: ...

    def batches_committed(self) -> int: ...

    def batch_number(self) -> int | None: ...

    def num_participants(self) -> int: ...

    def is_participating(self) -> bool: ...

    def report_error(self, error: Exception) -> None: ...

    def require_alike(self, description: str) -> Callable[[], None]: ...


class ElasticSampler(Sampler[list[int]]):
    """Yields the sample indices of this rank's batches.

    Use it directly, or as the ``batch_sampler`` of a ``DataLoader`` without workers. With workers, use
    ``ElasticLoader``. The position in the data is part of ``Manager.state_dict()`` and heals with it.

    Args:
        manager: this rank's ``Manager``.
        dataset: the whole dataset, identical on all replicas.
        batch_size: samples per batch on one rank.
        shuffle: reshuffle every epoch.
        seed: seed for shuffling.
        batches_per_step: number of batches accumulated per step.
        group_rank: data-parallel rank within the replica. Default: ``RANK``, or 0.
        group_world_size: number of data-parallel ranks in the replica. Default: ``WORLD_SIZE``, or 1.

    Raises:
        UsageError: an argument is invalid, or the training loop skips batches.
    """

    def __init__(
        self,
        manager: Steps,
        dataset: Sized,
        batch_size: int,
        *,
        shuffle: bool = True,
        seed: int = 0,
        batches_per_step: int = 1,
        group_rank: int | None = None,
        group_world_size: int | None = None,
    ) -> None:
        rank = int(os.environ.get("RANK", "0")) if group_rank is None else group_rank
        ranks = int(os.environ.get("WORLD_SIZE", "1")) if group_world_size is None else group_world_size
        self.order = BatchOrder(len(dataset), batch_size, batches_per_step, rank, ranks, shuffle, seed)
        _check(self.order)
        self.manager = manager
        loop_of(manager).data_ranks = ranks
        same = self.order._replace(group_rank=0)
        weakref.finalize(self, manager.require_alike(f"data: {same}")).atexit = False
        self._step = 0
        """The Manager's number of the step that the last batch was for."""
        self._place = Place(0)
        self._taken = batches_per_step
        self._committed_before = 0

    @property
    def epoch(self) -> int:
        """The number of epochs whose samples have all been committed."""
        return self.order.epochs_before(self.manager.batches_committed())

    @property
    def has_all_batches(self) -> bool:
        """Whether the latest step has taken all of its ``batches_per_step``."""
        return self._taken == self.order.batches_per_step

    def __iter__(self) -> Iterator[list[int]]:
        for place in self.places():
            yield self.order.samples(place)

    def places(self) -> Iterator[Place]:
        """Yield the positions of this rank's batches until the end of the epoch.

        A replica that heals continues in its peers' epoch. If it heals at the end of a step, it may enter
        that epoch twice.
        """
        epoch = self.epoch
        while self._is_serving_step() or self.epoch == epoch:
            place = self.take()
            epoch = self.epoch  # that of the others, if it has healed
            yield place

    def take(self) -> Place:
        """Return the position of the next batch, starting a step if none is in progress.

        Raises:
            UsageError: the previous step skipped batches, or this step already has all of its batches.
            QuorumTimeout: no quorum formed in time.
        """
        manager, parts = self.manager, self.order.batches_per_step
        if not manager.is_in_step():
            self._check_last_step()
            begin_step_for_batch(manager)
        if manager.steps_begun() != self._step:
            self._enter_step()
        elif self._taken == parts:
            raise UsageError(
                f"this step has had its {parts} batches (batches_per_step) and has not ended. If a "
                "DataLoader with workers reads ahead, wrap it in ElasticLoader; if the step was "
                "abandoned, start another with manager.start_quorum()"
            )
        self._taken += 1
        return self._place._replace(part=self._taken - 1)

    def _is_serving_step(self) -> bool:
        """A step that a trailing ``zero_grad`` started has no batch yet, and may belong to the next epoch."""
        return self.manager.is_in_step() and self.manager.steps_begun() == self._step

    def _enter_step(self) -> None:
        manager = self.manager
        number = manager.batch_number()
        self._committed_before = manager.batches_committed()
        if number is None:  # its gradients are left out, so it may have any batch
            number = self._committed_before
        elif not manager.is_participating():
            manager.report_error(
                ProcGuardError("this replica could not heal, and its samples would be skipped")
            )
        self._step, self._taken, self._place = manager.steps_begun(), 0, Place(number)

    def _check_last_step(self) -> None:
        manager, parts = self.manager, self.order.batches_per_step
        if self._step and manager.steps_begun() != self._step:
            raise UsageError(
                "a step was started after its batch was taken, or without a batch. Taking a batch "
                "starts the step; otherwise call manager.start_quorum() before it. "
                "Optimizer.zero_grad() may come after it"
            )
        if self._taken < parts and manager.batches_committed() > self._committed_before:
            raise UsageError(
                f"the last step took {self._taken} of its {parts} batches (batches_per_step); the "
                "others would be skipped in this epoch. To abandon a step, for example after an error "
                "in a batch, call manager.report_error(error) and then optimizer.step()"
            )


def _check(order: BatchOrder) -> None:
    for name in ("dataset_size", "batch_size", "batches_per_step", "group_world_size"):
        if getattr(order, name) < 1:
            raise UsageError(f"{name} is {getattr(order, name)}; it must be at least 1")
    if not 0 <= order.group_rank < order.group_world_size:
        raise UsageError(
            f"group_rank {order.group_rank} of group_world_size {order.group_world_size} is out of "
            "range; ranks start at 0"
        )
    if not 0 <= order.seed <= SEED_MAX:
        raise UsageError(f"seed is {order.seed}; use a value from 0 to {SEED_MAX}")
