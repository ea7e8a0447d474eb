"""The strategy that ``auto_prepare`` gives to a Lightning ``Trainer``, which trains as DDP would.

Take 2 replicas of one rank, a batch size of 8, and ``accumulate_grad_batches=4``. DDP would train on 64
samples per step, so that becomes the fixed global batch. A replica then has 4 batches per step, or 8 while
the other is down. Lightning cannot vary that number, so ``ProcGuardStrategy`` does the accumulation, inside
what Lightning counts as one batch. The Trainer's options are converted to match:
``accumulate_grad_batches`` becomes 1, and ``val_check_interval=100`` becomes 25.

If the user has set ``global_batch_size``, there is nothing to derive from DDP, and the Trainer gets a plain
``ProcGuardStrategy``. That base class, in ``strategy``, calls ``_check_options`` and ``_elastic_loader``.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from math import inf
from typing import Any

import torch
from lightning.pytorch.strategies import DDPStrategy, SingleDeviceStrategy
from torch.utils.data import DataLoader, IterableDataset

from procguard.adapters.lightning.ddp_batches import DDPBatches
from procguard.adapters.lightning.strategy import ProcGuardStrategy
from procguard.adapters.lightning.unsupported_options import reject_unsupported_options
from procguard.adapters.torch import ElasticLoader
from procguard.adapters.torch.replicas.data.indexed_source import with_sampling
from procguard.adapters.torch.replicas.data.rank_batches import with_rank_batches
from procguard.env import TrainerSettings
from procguard.errors import UsageError

CONVERTED_OPTIONS = ("accumulate_grad_batches", "limit_train_batches", "val_check_interval")


def replaced_arguments(arguments: Mapping[str, Any], options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``Trainer`` arguments to replace, given the script's and ``auto_prepare``'s options."""
    strategy = arguments.get("strategy", "auto")
    if isinstance(strategy, ProcGuardStrategy):
        return {}
    is_ddp = type(strategy) is DDPStrategy or (isinstance(strategy, str) and strategy.startswith("ddp"))
    if not (is_ddp or strategy == "auto" or type(strategy) is SingleDeviceStrategy):
        name = repr(strategy) if isinstance(strategy, str) else type(strategy).__name__
        raise UsageError(
            f"auto-prepare cannot replace Trainer(strategy={name}); use 'auto' or 'ddp'. To shard the model, "
            "call fully_shard in configure_model"
        )
    adds_sampler = arguments.get("use_distributed_sampler", True)
    replacement = (
        DDPLikeStrategy(is_ddp, adds_sampler, **options)
        if options.get("global_batch_size") is None
        else ProcGuardStrategy(**options)
    )
    return {"strategy": replacement, "devices": _devices(arguments, options.get("replicas"))}


def _devices(arguments: Mapping[str, Any], replicas: int | None) -> Any:
    """Return this replica's devices on this node. The script may ask for those of the whole job."""
    devices = arguments.get("devices", "auto")
    settings = TrainerSettings.read()
    processes = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    total = (settings.group_world_size or 1) * (replicas or settings.num_replica_groups or 1)
    if isinstance(devices, str) and "," in devices:
        devices = [int(device) for device in devices.split(",") if device.strip()]
    if str(devices) not in ("auto", "-1"):
        count = int(devices) if isinstance(devices, (int, str)) else len(devices)
        if count == processes:
            return devices
        wanted = count * arguments.get("num_nodes", 1)
        if count != 1 and wanted != total:
            raise UsageError(
                f"Trainer(devices={devices!r}) asks for {wanted} ranks, but {total} were launched; make "
                f"--replicas times --nproc-per-node equal {wanted}, or set devices='auto'"
            )
    return 1 if torch.cuda.device_count() == 1 else processes  # one GPU, as with --virtual-local-rank


class DDPLikeStrategy(ProcGuardStrategy):
    """Trains on the batches that DDP has with as many ranks as all replicas together.

    Args:
        is_ddp: Whether the script asked for DDP, which has a ``DistributedSampler`` even with one rank.
        adds_sampler: The Trainer's ``use_distributed_sampler``.
    """

    def __init__(self, is_ddp: bool, adds_sampler: bool, **options: Any) -> None:
        super().__init__(**options)
        self._is_ddp = is_ddp
        self._adds_sampler = adds_sampler
        self._has_global_batch = True  # makes the base class do the accumulation
        self._script_options: dict[str, Any] = {}
        """The script's values of ``CONVERTED_OPTIONS``, while ``fit`` runs."""
        self._ddp_batches: DDPBatches | None = None

    def _check_options(self, trainer: Any) -> None:
        reject_unsupported_options(trainer, has_fixed_epochs=True)
        self._script_options = {name: getattr(trainer, name, None) for name in CONVERTED_OPTIONS}

    def _elastic_loader(self, dataloader: Any) -> ElasticLoader:
        """Build the loader with DDP's batches, and convert the Trainer's batch counts to steps."""
        replica = self._replica
        trainer = self._trainer
        accumulation, limit, interval = (self._script_options[name] for name in CONVERTED_OPTIONS)
        replicas = self._replicas or self.manager.expected_replicas
        ranks = replicas * replica.parallelism.data_ranks
        seed = int(os.environ.get("PL_GLOBAL_SEED", "0"))
        if isinstance(dataloader, DataLoader) and not isinstance(dataloader.dataset, IterableDataset):
            shuffles = self._adds_sampler and (self._is_ddp or ranks > 1)
            dataloader = with_rank_batches(dataloader, replica.parallelism.data_ranks)
            batches = DDPBatches(dataloader, ranks, accumulation, limit, seed if shuffles else None)
            self._ddp_batches = batches
            batch_size = batches.batch_size
            dataloader = with_sampling(dataloader, batch_sampler=batches)
            # ``DDPBatches`` has applied the limit. In these options, a float is a fraction of the epoch, and
            # an int is a number of batches.
            trainer.limit_train_batches = 1.0
            if isinstance(interval, float) and interval < 1:
                interval = max(1, int(batches.batches_per_rank * interval))
        else:
            reject_unsupported_options(trainer)  # a stream has no length to take a fraction of
            self._ddp_batches = None
            batch_size = getattr(dataloader, "batch_size", None) or 1
            if isinstance(limit, int):
                trainer.limit_train_batches = limit // accumulation
        if isinstance(interval, int):
            trainer.val_check_interval = -(-interval // accumulation)
        replica.options.data["global_batch_size"] = batch_size * ranks * accumulation
        return replica.loader(self.manager, dataloader, self._seed or seed)

    def setup(self, trainer: Any, *args: Any, **kwargs: Any) -> Any:
        result = super().setup(trainer, *args, **kwargs)
        # Turn off the base class's stop at the end of the LR schedule. Missing replicas add no steps here,
        # so the data cannot outlast the schedule.
        self._lr_schedule_steps = inf
        return result

    def on_train_start(self, *args: Any, **kwargs: Any) -> Any:
        # Until now, the module could read the script's value, for example to size its schedule.
        self._trainer.accumulate_grad_batches = 1
        return super().on_train_start(*args, **kwargs)

    def backward(self, closure_loss: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        if self._ddp_batches is not None:
            sampler = self._loaders[0].loader.sampler
            # Find the batch that was fetched last. If it only fills up the epoch's last step, DDP would not
            # have trained on it, but the all-reduce still needs its backward pass.
            positions = sampler.step_places  # of this rank's batches in the step
            last_fetched = positions[-1 - sampler.batches_left]
            if self._ddp_batches.is_padding(sampler.order.batch_index(last_fetched)):
                closure_loss = closure_loss * 0
        return super().backward(closure_loss, optimizer, *args, **kwargs)

    def teardown(self, *args: Any, **kwargs: Any) -> Any:
        for name, value in self._script_options.items():
            if value is not None:
                setattr(self._trainer, name, value)
        self._script_options = {}
        return super().teardown(*args, **kwargs)
