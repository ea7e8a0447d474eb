"""``MicroBatches``: the batches that one rank accumulates in one step."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist

from procguard.adapters.torch.replicas.data.batch_schedule import BatchSchedule
from procguard.adapters.torch.replicas.loop.state import contribution_of, loop_of
from procguard.errors import UsageError


class MicroBatches:
    """This rank's batches in one step, as returned by ``ElasticLoader.micro_batches()``.

    Run each backward pass before you take the next batch. With several optimizers, loop over the batches once
    per optimizer. Divide the loss by ``len(batches)`` if its reduction is "mean", or by ``loss_divisor(...)``
    if it is "sum". ProcGuard applies each replica's ``weight`` when it averages the gradients.
    """

    def __init__(
        self, schedule: BatchSchedule, take: Callable[[], Any], peek: Callable[[], list[Any]]
    ) -> None:
        self._schedule = schedule
        self._take = take
        self._peek = peek
        self._manager = schedule.manager
        self._step = self._manager.steps_begun()

    def __len__(self) -> int:
        return self._schedule.batches_in_step

    def __iter__(self) -> Iterator[Any]:
        self._check_step()
        if self._schedule.has_all_batches and loop_of(self._manager).is_between_optimizer_steps():
            self._schedule.rewind_step()  # serve the same batches again, for the next optimizer
        if self._schedule.has_all_batches:
            raise UsageError("this step's batches were already taken; use peek() to inspect them beforehand")
        while self._schedule.batches_left:
            self._check_step()
            yield self._take()

    @property
    def weight(self) -> float:
        """This replica's weight in the gradient average, or 0 if its gradients are ignored in this step."""
        return contribution_of(self._manager).weight if self._schedule.contributes else 0.0

    def peek(self) -> list[Any]:
        """Load and return the remaining batches without consuming them."""
        self._check_step()
        return self._peek()

    def loss_divisor(self, count: float | torch.Tensor) -> float:
        """Return the divisor that turns summed losses into the mean over all tokens of the step.

        This is a collective: call it on all ranks, once per step, before the first backward pass.

        Args:
            count: the number of tokens, or other loss terms, in all of this rank's batches.
        """
        own, total = self._sum(count, float(self._schedule.contributes))
        if not (total and self.weight):
            # There are no tokens, or these gradients are ignored, so any nonzero divisor will do.
            return 1.0
        # If a replica is excluded for non-finite gradients, ``FiniteCheck`` rescales by these fractions.
        loop_of(self._manager).contribution = contribution_of(self._manager)._replace(
            loss_fraction=own / total
        )
        # The gradients are later multiplied by ``weight``, which this factor cancels.
        return total * self.weight

    def average(self, loss: float | torch.Tensor) -> float:
        """Return the step's mean loss over all replicas.

        This is a collective: call it on all ranks, before ``optimizer.step()``. The result is only valid if
        the step commits.

        Args:
            loss: the sum of the losses on which this rank called ``backward()`` in this step.
        """
        _, total = self._sum(loss, self.weight)
        return total

    def _sum(self, value: float | torch.Tensor, factor: float) -> tuple[float, float]:
        """Return the mean of ``value * factor`` over this replica's ranks, and its sum over all replicas."""
        self._check_step()
        number = (
            float(value.detach() if isinstance(value, torch.Tensor) else value) * factor if factor else 0.0
        )
        values = torch.tensor([number], dtype=torch.float64, device=loop_of(self._manager).device)
        if self._schedule.order.group_world_size > 1:
            dist.all_reduce(values, group=replica_group())
            values /= dist.get_world_size()
        own = values.item()
        self._manager.allreduce(values, "sum").wait()
        return own, values.item()

    def _check_step(self) -> None:
        if not self._manager.is_in_step() or self._manager.steps_begun() != self._step:
            raise UsageError(
                "the step of these batches has ended; use them before optimizer.step(), and call "
                "loader.micro_batches() again for the next step"
            )


def replica_group() -> Any:
    """Return the process group of this replica's ranks."""
    if not dist.is_initialized():
        raise UsageError(
            "the ranks of this replica need to communicate, but torch.distributed is not initialized; call "
            "init_process_group() first, or use prepare()"
        )
    return dist.group.WORLD
