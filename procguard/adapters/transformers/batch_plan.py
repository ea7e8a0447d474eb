"""Chooses the sample order and the global batch size for the training ``DataLoader`` of a ``Trainer``.

Under ``auto_prepare`` without ``global_batch_size``, each step must have *torchrun's batches*: those of a
torchrun job with all launched ranks. That fixes the global batch. The first matching row gives the order::

    a stream                               none: ``ElasticLoader`` divides it
    torchrun's batches, or TRL's prompts   ``TorchrunOrder``
    a plain shuffle, or sequential         none: ``ElasticLoader`` has these built in
    any other sampler                      ``TrainerOrder``

TRL's ``GRPOTrainer`` repeats each batch of prompts, and keeps its completions between the repetitions. They
must therefore stay in one *lane*, the data that one replica would have under torchrun (see ``sample_order``).
If ``_prompts_need_lanes`` finds no such need, the prompts count as any other sampler.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from procguard.adapters.torch.replicas.data.batch_order import BatchOrder
from procguard.adapters.torch.replicas.data.global_batch import GlobalBatch
from procguard.adapters.torch.replicas.data.indexed_source import (
    split_batch_sampler,
    standard_shuffle,
    with_sampling,
)
from procguard.adapters.torch.replicas.data.rank_batches import with_rank_batches
from procguard.adapters.transformers.libraries import generates_samples, is_repeat_sampler
from procguard.adapters.transformers.sample_order import Layout, TorchrunOrder, TrainerOrder
from procguard.errors import UsageError


class BatchPlan:
    """The choice for one ``train`` call. The constructor is a collective of the replica's ``ranks``.

    ``matches_torchrun`` is True under ``auto_prepare``.

    Attributes:
        loader: the script's loader, without any division among ranks.
        order: replaces that loader's batch sampler, unless it is None.
        global_batch_size: the samples per step, or None if that depends on how many replicas are alive.
        single_replica_error: why the data cannot be divided among replicas, if it cannot. ``TrainingData``
            raises it if the job has several replicas.
    """

    def __init__(
        self,
        trainer: Any,
        original: Any,
        *,
        replicas: int,
        ranks: int,
        global_batch_size: int | None,
        matches_torchrun: bool,
        seed: int,
        order_seed: Callable[[], int | None],
    ) -> None:
        self._trainer = trainer
        self._seed = seed
        self._order_seed = order_seed
        self._layout = Layout(
            lanes=replicas,
            ranks=ranks,
            accumulation=trainer.args.gradient_accumulation_steps,
            even_batches=trainer.accelerator.even_batches,
            # Without this option, each rank divides its loss by its own token count in the step.
            keeps_lanes=not trainer.args.average_tokens_across_devices,
        )
        self._uses_torchrun_batches = matches_torchrun and global_batch_size is None
        if self._uses_torchrun_batches and trainer.accelerator.split_batches:
            raise UsageError(
                "split_batches=True is not supported; remove it from accelerator_config, and divide "
                "per_device_train_batch_size by the number of ranks"
            )
        self.loader = _undivided(original, ranks)
        self.order: TrainerOrder | None = None
        self.global_batch_size = global_batch_size
        self.single_replica_error: str | None = None
        if not isinstance(original, DataLoader) or original.batch_sampler is None:
            return  # ElasticLoader rejects it
        if isinstance(original.dataset, IterableDataset):
            self._plan_stream(original.batch_size or 1)
        else:
            self._plan_map_style()

    def _plan_stream(self, batch_size: int) -> None:
        if self._uses_torchrun_batches:
            self.global_batch_size = batch_size * self._layout.accumulation * self._layout.world_size
        if generates_samples(self._trainer):
            self.single_replica_error = (
                f"{type(self._trainer).__name__} repeats the prompts of a stream, which cannot be divided "
                "among replicas; use a dataset that has a length, without streaming"
            )

    def _plan_map_style(self) -> None:
        trainer = self._trainer
        batches = self.loader.batch_sampler
        sampler, batch_size = split_batch_sampler(batches)  # a custom batch sampler has no size
        has_prompts = batch_size is not None and generates_samples(trainer) and is_repeat_sampler(sampler)
        order: TrainerOrder
        if has_prompts and self._prompts_need_lanes(sampler):
            order = self._prompt_order(batches, sampler)
        elif self._uses_torchrun_batches:
            order = self._torchrun_order(batches, self._layout)
        elif batch_size is not None and standard_shuffle(sampler, self.loader.dataset) is not None:
            return
        else:
            order = TrainerOrder(sampler, self._seed, batch_size, self._order_seed)
        self.order = order
        if isinstance(order, TorchrunOrder):
            self.global_batch_size = order.global_batch_size
        if not has_prompts and order.repeats_batches(self._layout.ranks):
            self.single_replica_error = (
                f"{type(sampler).__name__} repeats each batch, but replicas do not share what "
                f"{type(trainer).__name__} keeps between the repetitions; use a sampler that yields each "
                "batch once, or train with one replica"
            )

    def _prompts_need_lanes(self, sampler: Any) -> bool:
        # TRL spreads a group of prompts over the ranks, and so needs batches 0 and 1 in the same micro-batch.
        # With an accumulation of 2, ``ElasticLoader``'s own order would give both to rank 0.
        would_split_groups = self._layout.ranks > 1 and self._layout.accumulation > 1
        return self._uses_torchrun_batches or sampler.repeat_count > 1 or would_split_groups

    def _prompt_order(self, batches: Any, sampler: Any) -> TorchrunOrder:
        """Return the order of TRL's ``RepeatSampler``, enlarged from one replica to the whole job."""
        lanes = self._layout.lanes
        if self.global_batch_size is not None:
            # Each lane takes one batch per rank. ``from_size`` divides by that, and rejects a remainder.
            one_lane = BatchOrder(
                dataset_size=1,  # not used
                batch_size=self._trainer.args.train_batch_size,
                group_world_size=self._layout.ranks,
            )
            lanes = GlobalBatch.from_size(self.global_batch_size, one_lane).shares
        layout = replace(self._layout, lanes=lanes, keeps_lanes=True, repeats=sampler.repeat_count)
        enlarged = copy.copy(sampler)
        enlarged.batch_size *= lanes
        return self._torchrun_order(BatchSampler(enlarged, batches.batch_size, batches.drop_last), layout)

    def _torchrun_order(self, batches: Any, layout: Layout) -> TorchrunOrder:
        order = TorchrunOrder(batches, self.loader.dataset, self._seed, layout, self._order_seed)
        if not order.steps_per_epoch:
            raise UsageError(
                f"the dataset does not fill one batch on each of {layout.world_size} ranks; reduce "
                "per_device_train_batch_size or the number of replicas"
            )
        return order


def _undivided(original: Any, ranks: int) -> Any:
    """Make up for a sampler that divides the data among ranks, since ``ElasticLoader`` divides it again."""
    loader = with_rank_batches(original, ranks)  # handles a sampler of the script's own
    if isinstance(original, DataLoader) and type(original.sampler) is DistributedSampler:
        return with_sampling(original, batch_size=original.batch_size, shuffle=original.sampler.shuffle)
    return loader
