"""Devices, collectives and sharded state for the ranks within one replica of a Lightning job.

This is the base class of ``strategy.ProcGuardStrategy``, which adds the training step. Lightning writes
checkpoints and logs on global rank 0, so that subclass calls ``_set_replica_index`` whenever the replicas
elect their writer. Until the first election, every replica has index 0.

``BaseStrategy`` wraps Lightning's private API as ``use_device``, ``use_mesh``, ``materialize`` and
``is_in_hook``.
"""

from __future__ import annotations

import os
from typing import Any

import torch
import torch.distributed as dist
from lightning.pytorch.strategies import DDPStrategy, ParallelStrategy, Strategy
from lightning.pytorch.utilities.model_helpers import is_overridden
from lightning.pytorch.utilities.rank_zero import rank_zero_only
from torch.distributed.device_mesh import init_device_mesh

from procguard.adapters.lightning.internals import BaseStrategy
from procguard.adapters.torch.model.whole_tensors import is_sharded, loading_whole
from procguard.adapters.torch.replicas.setup.builder import ReplicaBuilder
from procguard.errors import UsageError


class ReplicaStrategy(BaseStrategy):
    """A strategy whose ``torch.distributed`` world is one replica, started by a launcher such as torchrun."""

    # The rank attributes and world_size are set explicitly, because Lightning's cluster environment would
    # merge all replicas of a Slurm job into one world.
    global_rank = 0
    local_rank = 0
    node_rank = 0
    world_size = 1

    def __init__(self, replica: ReplicaBuilder) -> None:
        super().__init__()
        self._replica = replica
        self._mesh: Any = None
        self._has_started_training = False
        """Set by ``ProcGuardStrategy`` when a ``fit`` has loaded its state and is about to train."""

    @property
    def parallel_devices(self) -> list[torch.device] | None:
        """The devices that the Trainer selected on this node."""
        return self._devices

    @parallel_devices.setter
    def parallel_devices(self, devices: list[torch.device] | None) -> None:
        self._devices = devices
        if devices is None:
            return
        if int(os.environ.get("WORLD_SIZE", "1")) > 1:
            self.local_rank = int(os.environ.get("LOCAL_RANK", "0"))
            self.node_rank = int(os.environ.get("GROUP_RANK", "0"))
        processes = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
        if len(devices) not in (1, processes):
            raise UsageError(
                f"ProcGuardStrategy uses one device per process (got {len(devices)} devices for {processes} "
                f"process(es) on this node); launch the replica with torchrun --nproc-per-node="
                f"{len(devices)}, or set Trainer(devices={processes})"
            )
        self.use_device(torch.device(devices[self.local_rank % len(devices)]))

    def setup_environment(self, *args: Any, **kwargs: Any) -> Any:
        result = super().setup_environment(*args, **kwargs)
        self._replica.connect_ranks(self.root_device)
        self.world_size = self._replica.ranks
        # The index is 0 at first. A later call, such as ``test`` after ``fit``, keeps the elected one.
        self._set_replica_index(self.global_rank // self.world_size)
        # A script applies ``fully_shard`` in ``configure_model``, where it expects the ``self.device_mesh``
        # that Lightning's ``ModelParallelStrategy`` would provide.
        if dist.is_initialized() and is_overridden("configure_model", self.lightning_module):
            self._mesh = self._mesh or init_device_mesh(
                self.root_device.type,
                (self.world_size, 1),
                mesh_dim_names=("data_parallel", "tensor_parallel"),
            )
            self.use_mesh(self._mesh)
        return result

    def _set_replica_index(self, replica_index: int) -> None:
        """Set the global rank. Index 0 is that of the replica that writes checkpoints and logs."""
        self.global_rank = replica_index * self.world_size + self._replica.rank
        rank_zero_only.rank = self.global_rank

    @property
    def is_global_zero(self) -> bool:
        """Whether this process writes checkpoints and logs.

        The value can change: if the replica that writes them fails, another replica takes global rank 0.
        """
        return self.global_rank == 0

    @property
    def is_distributed(self) -> bool:
        """Whether Lightning treats this run as distributed, which enables ``sync_dist``.

        The value is False while Lightning sets up the training data. Otherwise Lightning would add a
        ``DistributedSampler`` to data that ``ElasticLoader`` already shards.
        """
        # ``self.log`` runs inside a hook of the module or a callback, and Lightning adds its sampler outside
        # of hooks.
        is_logging = self._has_started_training and self.is_in_hook
        return self.world_size > 1 and (is_logging or not self.lightning_module.trainer.training)

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        parallelism = self._replica.parallelism
        return {"num_replicas": parallelism.data_ranks, "rank": parallelism.data_rank}

    def barrier(self, *args: Any, **kwargs: Any) -> None:
        if self.world_size > 1:
            dist.barrier()

    def broadcast(self, obj: Any, src: int = 0, *args: Any, **kwargs: Any) -> Any:
        return obj if self.world_size == 1 else DDPStrategy.broadcast(self, obj, src, *args, **kwargs)

    def reduce(self, tensor: Any, *args: Any, **kwargs: Any) -> Any:
        return tensor if self.world_size == 1 else DDPStrategy.reduce(self, tensor, *args, **kwargs)

    def all_gather(self, tensor: Any, *args: Any, **kwargs: Any) -> Any:
        return tensor if self.world_size == 1 else ParallelStrategy.all_gather(self, tensor, *args, **kwargs)

    def model_to_device(self, *args: Any, **kwargs: Any) -> Any:
        if is_sharded(self.model):
            self.materialize()
        return super().model_to_device(*args, **kwargs)

    def load_model_state_dict(self, checkpoint: Any, strict: bool = True, *args: Any, **kwargs: Any) -> Any:
        """Load a checkpoint's full tensors. If the model is sharded, ``loading_whole`` shards them."""
        with loading_whole([self.lightning_module], []):
            return super().load_model_state_dict(checkpoint, strict, *args, **kwargs)

    def load_optimizer_state_dict(self, checkpoint: Any, *args: Any, **kwargs: Any) -> Any:
        with loading_whole([], self.optimizers if is_sharded(self.lightning_module) else []):
            return super().load_optimizer_state_dict(checkpoint, *args, **kwargs)

    def teardown(self, *args: Any, **kwargs: Any) -> Any:
        """Bypass ``ParallelStrategy.teardown``, which requires Lightning's cluster environment."""
        if self.lightning_module is None or not is_sharded(self.lightning_module):
            return Strategy.teardown(self, *args, **kwargs)
        # As ``Strategy.teardown``, but without moving the sharded model to the CPU.
        for part in (self.precision_plugin, self.accelerator, self.checkpoint_io):
            part.teardown()
        return None
