"""Turns the training ``DataLoader`` of a ``Trainer`` into an ``ElasticLoader``.

It chooses the sample order (see ``sample_order``) and the global batch size, and converts between Trainer's
steps and epochs and the Manager's data position. That position counts *shares*: the samples of one replica in
one step, or in one micro-batch if the global batch is fixed.

A *lane* is the data that one of the launched replicas would have under torchrun. A *generating* trainer, such
as TRL's ``GRPOTrainer``, repeats each batch of prompts, and keeps its completions between the repetitions.
"""

from __future__ import annotations

import copy
import logging
import math
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from procguard.adapters.torch import ElasticSampler, TrainingManager
from procguard.adapters.torch.groups.rank_values import all_gather_values
from procguard.adapters.torch.model.seeding import SEED_MODULUS
from procguard.adapters.torch.replicas.data.batch_order import BatchOrder
from procguard.adapters.torch.replicas.data.generator_order import DistributedOrder, EpochStarts
from procguard.adapters.torch.replicas.data.global_batch import GlobalBatch
from procguard.adapters.torch.replicas.data.indexed_source import (
    split_batch_sampler,
    standard_shuffle,
    with_sampling,
)
from procguard.adapters.torch.replicas.data.rank_batches import with_rank_batches
from procguard.adapters.torch.replicas.setup.builder import ReplicaBuilder
from procguard.adapters.transformers.libraries import generates_samples, is_repeat_sampler
from procguard.adapters.transformers.sample_order import Layout, TorchrunOrder, TrainerOrder
from procguard.errors import UsageError

_log = logging.getLogger(__name__)


class TrainingData:
    """The data of one ``train`` call.

    Args:
        replicas: the expected number of replicas.
        matches_torchrun: whether the script's batch size and accumulation fix the global batch.

    Attributes:
        torchrun: the order, if steps have the micro-batches that they have under torchrun.
        single_replica_error: why the data cannot be divided among replicas, if it cannot.
    """

    def __init__(
        self, trainer: Any, replica: ReplicaBuilder, original: Any, replicas: int, matches_torchrun: bool
    ) -> None:
        self._args = trainer.args
        self._replicas = replicas
        self._manager: TrainingManager = trainer.manager
        self.torchrun: TorchrunOrder | None = None
        self.single_replica_error: str | None = None
        seed = self._args.seed if self._args.data_seed is None else self._args.data_seed
        option_seed = replica.options.data.get("seed")
        if option_seed is not None:
            seed = option_seed
        accumulation = self._args.gradient_accumulation_steps
        ranks = replica.parallelism.data_ranks
        global_size = replica.options.global_batch_size
        # Without this option, each rank divides its loss by its own token count in the step. A lane's batches
        # must then stay on one replica.
        keeps_lanes = not self._args.average_tokens_across_devices
        layout = Layout(replicas, ranks, accumulation, trainer.accelerator.even_batches, keeps_lanes)
        is_fixed = matches_torchrun and global_size is None
        if is_fixed and trainer.accelerator.split_batches:
            raise UsageError(
                "split_batches=True is not supported; remove it from accelerator_config, and divide "
                "per_device_train_batch_size by the number of ranks"
            )
        loader = with_rank_batches(original, ranks)
        order = None
        if isinstance(original, DataLoader) and type(original.sampler) is DistributedSampler:
            loader = with_sampling(original, batch_size=original.batch_size, shuffle=original.sampler.shuffle)
        if not isinstance(original, DataLoader) or original.batch_sampler is None:
            pass  # ElasticLoader rejects it
        elif isinstance(original.dataset, IterableDataset):
            global_size = (
                (original.batch_size or 1) * accumulation * layout.world_size if is_fixed else global_size
            )
            if generates_samples(trainer):
                self.single_replica_error = (
                    f"{type(trainer).__name__} repeats the prompts of a stream, which cannot be divided "
                    "among replicas; use a dataset that has a length, without streaming"
                )
        else:
            order = self._order(trainer, loader, seed, layout, global_size, is_fixed=is_fixed)
        if replicas > 1 and self.single_replica_error is not None:
            raise UsageError(self.single_replica_error)
        if order is not None:
            loader = with_sampling(loader, batch_sampler=order)
            global_size = global_size if self.torchrun is None else self.torchrun.global_batch_size
        self.loader = replica.loader(
            self._manager, loader, seed, accumulation if global_size is None else 1, global_size
        )
        self.loader.original = original
        sampler = self.loader.sampler
        if order is not None:
            order.draws.starts = EpochStarts(sampler)
        if isinstance(sampler, ElasticSampler) and sampler.order.shuffle:
            if option_seed is None and self._args.data_seed is None and self._manager.syncs_at_start:
                seed = torch.initial_seed() % SEED_MODULUS  # as in Accelerate; usually it is ``args.seed``
                seed = all_gather_values(seed)[0] if replica.ranks > 1 else seed
            # Accelerate shuffles with ``seed + epoch``, as a ``DistributedSampler`` does.
            sampler.follow(seed, partial(DistributedOrder, sampler.order.dataset_size))
        self.global_batch_size: int | None = global_size
        self.step_size: int = global_size or sampler.order.share_size * replicas

    def _order(
        self, trainer: Any, loader: Any, seed: int, layout: Layout, size: int | None, *, is_fixed: bool
    ) -> TrainerOrder | None:
        """Return the order of a map-style dataset, or None if a plain shuffle describes it."""
        batches = loader.batch_sampler
        sampler, batch_size = split_batch_sampler(batches)
        is_generating = batch_size is not None and generates_samples(trainer) and is_repeat_sampler(sampler)
        # Only torchrun's layout keeps repeated batches on a replica, and a group of prompts in a micro-batch.
        if is_generating and (
            is_fixed or sampler.repeat_count > 1 or min(layout.ranks, layout.accumulation) > 1
        ):
            lanes = layout.lanes
            if size is not None:
                share = BatchOrder(1, self._args.train_batch_size, group_world_size=layout.ranks)
                lanes = GlobalBatch.from_size(size, share).shares
            layout = replace(layout, lanes=lanes, keeps_lanes=True, repeats=sampler.repeat_count)
            sampler = copy.copy(sampler)
            sampler.batch_size *= lanes  # the trainer sized it for the ranks of one replica
            batches = BatchSampler(sampler, batches.batch_size, batches.drop_last)
            is_fixed = True
        order: TrainerOrder
        if is_fixed:
            self.torchrun = TorchrunOrder(batches, loader.dataset, seed, layout, self._order_seed)
            order = self.torchrun
            if not self.torchrun.steps_per_epoch:
                raise UsageError(
                    f"the dataset does not fill one batch on each of {layout.world_size} ranks; reduce "
                    "per_device_train_batch_size or the number of replicas"
                )
        elif batch_size is not None and standard_shuffle(sampler, loader.dataset) is not None:
            return None
        else:
            order = TrainerOrder(sampler, seed, batch_size, self._order_seed)
        if not is_generating and order.repeats_batches(layout.ranks):
            self.single_replica_error = (
                f"{type(sampler).__name__} repeats each batch, but replicas do not share what "
                f"{type(trainer).__name__} keeps between the repetitions; use a sampler that yields each "
                "batch once, or train with one replica"
            )
        return order

    def _order_seed(self) -> int | None:
        return self._manager.order_seed

    def size(self) -> int:
        """Return the samples per epoch. A stream has one epoch."""
        if not self.loader.is_streaming:
            return self.loader.sampler.order.dataset_size
        if self._args.max_steps <= 0:
            raise UsageError("the length of a stream is unknown; set max_steps in TrainingArguments")
        return int(self._args.max_steps * self.step_size)

    def steps_per_epoch(self) -> int:
        return -(-self.size() // self.step_size)

    def max_steps(self) -> int:
        if self._args.max_steps > 0:
            return int(self._args.max_steps)
        steps = float(self._args.num_train_epochs * self.steps_per_epoch())
        return round(steps) if self.torchrun is None else math.ceil(steps)

    def progress_at(self, step: int) -> dict[str, int]:
        """Return the ``Manager`` state that continues a checkpoint that ``Trainer`` wrote at ``step``."""
        sampler = self.loader.sampler
        epoch, steps = divmod(step, self.steps_per_epoch())
        shares = (epoch * self.size() + steps * self.step_size) // sampler.order.share_size
        progress = {"step": step, "batches_committed": shares}
        if sampler.global_batch is not None:
            # With a fixed global batch, the position is derived from the step and this offset.
            offset = shares - step * sampler.global_batch.shares
            progress |= {"batches_committed": step * self._replicas, "share_offset": offset}
        seed = self._manager.order_seed
        return progress if seed is None else progress | {"order_seed": seed}

    def skip_to_epoch(self, epoch: int) -> None:
        """Advance the data position to the start of an epoch.

        Does nothing for a stream, or for repeated batches, whose position must follow the step number.
        """
        if self.loader.is_streaming or (self.torchrun is not None and self.torchrun.layout.repeats > 1):
            return
        sampler = self.loader.sampler
        shares = -(-epoch * self.size() // sampler.order.share_size) - sampler.step_shares.stop
        self._manager.skip_batches(max(0, shares), is_fixed=sampler.global_batch is not None)

    def align_repeats(self) -> None:
        """After a resume with another batch size, return to a position at which repeated batches line up."""
        if self.torchrun is not None and self.torchrun.layout.repeats > 1 and self._manager.share_offset:
            _log.warning("The global batch has changed, so the data position now follows the step number")
            self._manager.load_state_dict(self._manager.state_dict() | {"share_offset": 0})
