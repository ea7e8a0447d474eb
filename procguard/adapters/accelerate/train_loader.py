"""The training data loader that ``Accelerator.prepare`` returns."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from accelerate.utils import send_to_device

from procguard.adapters.torch import ElasticLoader
from procguard.errors import UsageError


class TrainLoader:
    """A loader whose n-th pass (one ``for batch in loader`` loop) yields the batches of the job's n-th epoch.

    A restarted replica runs its ``for epoch in range(...)`` loop from the beginning. The passes for epochs
    that the job has completed are empty, so the loop catches up and ends together with the other replicas.

    Args:
        replicas: the expected number of replicas, from which ``len()`` is computed.
        moves_batches: whether to move each batch to the accelerator's device.

    Attributes:
        source: the ``DataLoader`` that was prepared.
        is_catching_up: whether the last pass was for an epoch that the job had completed.
    """

    def __init__(self, accelerator: Any, source: Any, replicas: int, moves_batches: bool) -> None:
        self._accelerator, self._replicas, self._moves_batches = accelerator, replicas, moves_batches
        self.source = source
        self.is_catching_up = False
        self._elastic: ElasticLoader | None = None
        self._next_epoch = 0
        self._loop_calls_epochs = False
        """Whether the training loop calls ``epochs()``. Such a loop expects batches in every pass."""

    def connect(self, elastic: ElasticLoader) -> None:
        """Use ``elastic`` as the source of batches."""
        self._elastic = elastic

    @property
    def elastic(self) -> ElasticLoader:
        """The loader that divides the data among replicas."""
        if self._elastic is None:
            raise UsageError(
                "the first DataLoader passed to prepare() is the training data, which requires a prepared "
                "model and optimizer; prepare them first. To only evaluate, use accelerate.Accelerator"
            )
        return self._elastic

    @property
    def dataset(self) -> Any:
        """The whole dataset."""
        return self.source.dataset

    @property
    def batch_size(self) -> int | None:
        """Samples per batch on one rank."""
        size: int | None = self.source.batch_size
        return size

    @property
    def epoch(self) -> int:
        """The number of epochs that the job has completed."""
        return self.elastic.epoch

    @property
    def has_just_resumed(self) -> bool:
        """Whether the loop has skipped all of the job's completed epochs, and has not begun a step yet."""
        return self._next_epoch >= self.epoch and not self._accelerator.manager.steps_begun()

    def __len__(self) -> int:
        """Return the number of batches per epoch, assuming the expected number of replicas.

        With a fixed global batch, return the number of steps per epoch instead.
        """
        sampler = self.elastic.sampler
        if self.elastic.is_streaming:
            raise TypeError("a stream has no length")
        shares = self._replicas if sampler.global_batch is None else sampler.global_batch.shares
        order = sampler.order
        return -(-order.dataset_size // (order.share_size * shares)) * order.batches_per_step

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch of the next pass."""
        self._next_epoch = epoch

    def epochs(self, count: int) -> Iterator[int]:
        """Like ``range(count)``, but skips completed epochs and ends after a graceful stop."""
        self._loop_calls_epochs = True
        while self.epoch < count and not self._has_stopped():
            self.set_epoch(self.epoch)
            yield self.epoch

    def _has_stopped(self) -> bool:
        self._accelerator.manager.exit_if_stopped()
        return bool(self._accelerator.manager.should_stop())

    def __iter__(self) -> Iterator[Any]:
        accelerator, elastic = self._accelerator, self.elastic
        epoch = min(self._next_epoch, elastic.epoch)  # repeat an epoch that the loop left unfinished
        self._next_epoch = epoch + 1
        self.is_catching_up = elastic.epoch != epoch
        while self._has_batches_left or (elastic.epoch == epoch and not self._has_stopped()):
            accelerator.begin_step()  # may load a peer's state, which can change the epoch
            if elastic.epoch != epoch:
                if not self._loop_calls_epochs:
                    self.is_catching_up = True
                    return
                accelerator.manager.heal_again(f"the job has moved on to epoch {elastic.epoch}")
            batch = elastic.take()
            accelerator.sync_gradients = elastic.sampler.has_all_batches
            if self._moves_batches:
                batch = send_to_device(batch, accelerator.device, non_blocking=accelerator.non_blocking)
            yield batch
            # If the epoch changed although the step did not commit, this replica healed into a later epoch.
            self.is_catching_up = accelerator.step_failed and elastic.epoch != epoch

    @property
    def _has_batches_left(self) -> bool:
        """Whether the loop uses ``epochs`` and the current step has more batches.

        A step in which the replica healed into another epoch does not commit, but its remaining batches are
        still yielded so that the loop reaches ``optimizer.step()``.
        """
        sampler = self.elastic.sampler
        return self._loop_calls_epochs and sampler.is_serving_step() and not sampler.has_all_batches
