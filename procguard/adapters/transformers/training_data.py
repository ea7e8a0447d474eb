"""Turns the training ``DataLoader`` of a ``Trainer`` into an ``ElasticLoader``.

``ProcGuardTrainer`` creates one ``TrainingData`` per ``train`` call. ``BatchPlan`` chooses the sample order
and the global batch size. This module builds the loader from that plan, and converts between Trainer's steps
and epochs and the Manager's data position.

That position counts *shares*. With one rank per replica, a batch size of 8 and an accumulation of 4, a share
is one replica's 32 samples of a step. If the global batch is fixed, a share is one micro-batch of 8 samples
instead, and each replica accumulates as many shares as the quorum assigns to it.
"""

from __future__ import annotations

import logging
import math
from functools import partial
from typing import Any

import torch

from procguard.adapters.torch import ElasticSampler, TrainingManager
from procguard.adapters.torch.groups.rank_values import all_gather_values
from procguard.adapters.torch.model.seeding import SEED_MODULUS
from procguard.adapters.torch.replicas.data.generator_order import DistributedOrder, EpochStarts
from procguard.adapters.torch.replicas.data.indexed_source import with_sampling
from procguard.adapters.torch.replicas.setup.builder import ReplicaBuilder
from procguard.adapters.transformers.batch_plan import BatchPlan
from procguard.adapters.transformers.sample_order import TorchrunOrder
from procguard.errors import UsageError

_log = logging.getLogger(__name__)


class TrainingData:
    """The data of one ``train`` call.

    Args:
        replicas: the expected number of replicas.
        matches_torchrun: whether the script's batch size and accumulation fix the global batch.

    Attributes:
        step_size: the samples per step over all replicas, if none is missing.
        torchrun_order: the order, if steps have the micro-batches that they have under torchrun.
        single_replica_error: why the data cannot be divided among replicas, if it cannot.
    """

    def __init__(
        self, trainer: Any, replica: ReplicaBuilder, original: Any, replicas: int, matches_torchrun: bool
    ) -> None:
        self._args = trainer.args
        self._replicas = replicas
        self._manager: TrainingManager = trainer.manager
        explicit_seed = replica.options.data.get("seed")
        if explicit_seed is None:
            explicit_seed = self._args.data_seed
        seed = self._args.seed if explicit_seed is None else explicit_seed
        plan = BatchPlan(
            trainer,
            original,
            replicas=replicas,
            ranks=replica.parallelism.data_ranks,
            global_batch_size=replica.options.global_batch_size,
            matches_torchrun=matches_torchrun,
            seed=seed,
            order_seed=self._order_seed,
        )
        self.torchrun_order = plan.order if isinstance(plan.order, TorchrunOrder) else None
        self.single_replica_error = plan.single_replica_error
        self.global_batch_size = plan.global_batch_size
        if replicas > 1 and self.single_replica_error is not None:
            raise UsageError(self.single_replica_error)
        loader = plan.loader if plan.order is None else with_sampling(plan.loader, batch_sampler=plan.order)
        batches_per_share = self._args.gradient_accumulation_steps if self.global_batch_size is None else 1
        self.loader = replica.loader(self._manager, loader, seed, batches_per_share, self.global_batch_size)
        self.loader.original = original
        if plan.order is not None:
            # Save the sampler's RNG state with the job, so that a restart need not replay all earlier epochs.
            plan.order.draws.starts = EpochStarts(self.loader.sampler)
        self._shuffle_like_accelerate(seed, replica.ranks, is_seed_explicit=explicit_seed is not None)
        self.step_size: int = self.global_batch_size or self.loader.sampler.order.share_size * replicas

    def _shuffle_like_accelerate(self, seed: int, ranks: int, *, is_seed_explicit: bool) -> None:
        """Have a new job shuffle with ``seed + epoch``, and record that seed as its ``order_seed``."""
        sampler = self.loader.sampler
        if not (isinstance(sampler, ElasticSampler) and sampler.order.shuffle):
            return
        # Accelerate defaults to PyTorch's seed, which is ``args.seed`` unless the script has reseeded. It may
        # differ between replicas, so it is usable only if all begin by loading one replica's state.
        if not is_seed_explicit and self._manager.syncs_at_start:
            seed = torch.initial_seed() % SEED_MODULUS
            seed = all_gather_values(seed)[0] if ranks > 1 else seed
        sampler.follow(seed, partial(DistributedOrder, sampler.order.dataset_size))

    @property
    def _repeats_prompts(self) -> bool:
        """Whether consecutive micro-batches have the same prompts, as in TRL's ``GRPOTrainer``."""
        return self.torchrun_order is not None and self.torchrun_order.layout.repeats > 1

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
        return round(steps) if self.torchrun_order is None else math.ceil(steps)

    def progress_at(self, step: int) -> dict[str, int]:
        """Return the ``Manager`` state that continues a checkpoint that ``Trainer`` wrote at ``step``.

        With 80 samples per epoch, 32 per step and 8 per share, an epoch has 3 steps, of which the last is
        short. After 4 steps, Trainer has used 80 + 32 samples, so the position is share 14.
        """
        sampler = self.loader.sampler
        epoch, steps = divmod(step, self.steps_per_epoch())
        shares = (epoch * self.size() + steps * self.step_size) // sampler.order.share_size
        progress = {"step": step, "batches_committed": shares}
        if sampler.global_batch is not None:
            # The position is now ``step * shares per step + offset``, in the example 4 * 4 - 2. It does not
            # depend on ``batches_committed``, which counts each step's replicas.
            offset = shares - step * sampler.global_batch.shares
            progress |= {"batches_committed": step * self._replicas, "share_offset": offset}
        seed = self._manager.order_seed
        return progress if seed is None else progress | {"order_seed": seed}

    def skip_to_epoch(self, epoch: int) -> None:
        """Advance the data position to the start of an epoch.

        Does nothing for a stream, or for repeated batches, whose position must follow the step number.
        """
        if self.loader.is_streaming or self._repeats_prompts:
            return
        sampler = self.loader.sampler
        shares = -(-epoch * self.size() // sampler.order.share_size) - sampler.step_shares.stop
        self._manager.skip_batches(max(0, shares), is_fixed=sampler.global_batch is not None)

    def align_repeats(self) -> None:
        """After a resume with another batch size, return to a position at which repeated batches line up."""
        if self._repeats_prompts and self._manager.share_offset:
            _log.warning("The global batch has changed, so the data position now follows the step number")
            self._manager.load_state_dict(self._manager.state_dict() | {"share_offset": 0})
