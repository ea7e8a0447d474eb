"""Sets up one replica (a copy of the model, on one or more ranks) for Lightning or Transformers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn

from procguard.adapters.torch.checkpointing.manager_state import ManagerState
from procguard.adapters.torch.checkpointing.model_state import ModelState
from procguard.adapters.torch.checkpointing.resumed_state import ResumedState
from procguard.adapters.torch.data.elastic_loader import ElasticLoader
from procguard.adapters.torch.gradients.ddp import DistributedDataParallel
from procguard.adapters.torch.manager.training_manager import TrainingManager
from procguard.adapters.torch.model.parallelism import Parallelism, fsdp_modules, parallelism_of
from procguard.adapters.torch.setup.preparation import broadcast_unsharded, join_replica, loader_for
from procguard.adapters.torch.setup.trainer_manager import join_for_trainer, process_group_for
from procguard.adapters.torch.wrappers.prepared import PreparedModel
from procguard.client.step.train_state import DEFAULT_PART, StateFns
from procguard.errors import UsageError


class TrainerReplica:
    """The equivalent of ``prepare()``, split into steps that a framework calls from its own hooks.

    ``manager`` and ``loader`` are the keyword arguments for the ``Manager`` and the ``ElasticLoader``.
    """

    def __init__(self, manager: dict[str, Any], loader: dict[str, Any]) -> None:
        self.arguments, self._loader_options = manager, loader
        self.global_batch_size: int | None = loader["global_batch_size"]
        self.rank, self.ranks = 0, 1
        self.parallelism = Parallelism(0, 1)
        self._checkpoint_state: ManagerState | None = None

    def connect_ranks(self, device: torch.device) -> None:
        """Initialize ``torch.distributed`` if the replica has several ranks."""
        self.rank, self.ranks = join_replica(device, self.arguments)
        # Set a default, because a framework hook may load data before ``detect_parallelism`` runs.
        self.parallelism = Parallelism(self.rank, self.ranks)

    def join(
        self,
        load: Callable[[Any], None],
        save: Callable[[], Any],
        device: torch.device,
        replica_local_keys: Sequence[str],
    ) -> TrainingManager:
        """Join the job. ``save`` returns the training state, and ``load`` restores it."""
        arguments: dict[str, Any] = self.arguments | {"rank": self.rank, "world_size": self.ranks}
        group = arguments["pg"] = arguments["pg"] or process_group_for(device)
        if self._needs_prepared_model:
            group.confirms_steps = True
        return join_for_trainer(load, save, device, replica_local_keys=replica_local_keys, **arguments)

    def detect_parallelism(self, model: nn.Module) -> None:
        """Detect how the model is sharded across ranks. All ranks must call this."""
        if any(type(module).__name__ == "FullyShardedDataParallel" for module in model.modules()):
            raise UsageError("FullyShardedDataParallel (FSDP1) is not supported; use FSDP version 2")
        for module in fsdp_modules(model):
            module.reshard()
        self.parallelism = parallelism_of(model, self.rank, self.ranks)

    def synchronize(self, model: nn.Module) -> None:
        """Call ``detect_parallelism``, and broadcast the unsharded weights to the replica's other ranks."""
        self.detect_parallelism(model)
        if self.ranks > 1:
            broadcast_unsharded(model)

    def wrap(self, manager: TrainingManager, model: nn.Module) -> DistributedDataParallel:
        """Wrap a model so that its gradients are averaged. Call ``synchronize`` first."""
        if self._needs_prepared_model:
            return PreparedModel(manager, model, self.parallelism.local_group, None)
        return DistributedDataParallel(manager, model)

    def loader(
        self, manager: TrainingManager, loader: Any, seed: int | None, batches_per_step: int
    ) -> ElasticLoader:
        """Shard the data across replicas and data-parallel ranks. Call ``detect_parallelism`` first."""
        options = {"seed": seed, "batches_per_step": batches_per_step} | self._loader_options
        return loader_for(manager, loader, self.parallelism, **options)

    def start_checkpoints(
        self,
        manager: TrainingManager,
        model: ModelState,
        loader: ElasticLoader,
        name: str,
        framework_state: StateFns,
    ) -> None:
        """Resume from ``checkpoint_dir``, and start saving checkpoints.

        ``framework_state`` excludes the model. It is saved under the key ``name``, such as "lightning".
        """
        self._checkpoint_state = ManagerState(model, loader.sampler, {DEFAULT_PART: (name, framework_state)})
        manager.start_checkpoints(self._checkpoint_state)

    def before_epoch_hooks(self, manager: TrainingManager, framework_state: StateFns) -> None:
        """Keep the epoch-start hooks from taking effect twice after a mid-epoch resume.

        The framework reruns these hooks, although the checkpoint already includes their effects. Call this
        before the hooks run. It records the current state, which is restored before the first step.
        """
        saved, self._checkpoint_state = self._checkpoint_state, None
        if saved is not None and saved.resumed_progress is not None:
            model, parts = saved.model, {DEFAULT_PART: framework_state}
            manager.resumed = ResumedState(
                model.model, [model.optimizer], lambda: parts, saved.reload_model, is_mid_epoch=True
            )
            manager.resumed.epoch_begins()

    @property
    def _needs_prepared_model(self) -> bool:
        """Whether the job needs ``PreparedModel``, which supports several ranks and ``global_batch_size``.

        Other jobs use ProcGuard's ``DistributedDataParallel``, which is compatible with peers on the previous
        release.
        """
        return self.ranks > 1 or self.global_batch_size is not None


def buffer_keys(model: nn.Module, prefix: str) -> list[str]:
    return [f"{prefix}.{name}" for name, _ in model.named_buffers(remove_duplicate=False)]


def loader_options(
    global_batch_size: int | None, seed_micro_batches: bool, extra_options: dict[str, Any] | None
) -> dict[str, Any]:
    return {"global_batch_size": global_batch_size, "seed_micro_batches": seed_micro_batches} | (
        extra_options or {}
    )


def reject_accumulation(global_batch_size: int | None, option: str, value: int) -> None:
    if global_batch_size is not None and value != 1:
        raise UsageError(
            f"{option}={value} conflicts with global_batch_size={global_batch_size}, which determines how "
            f"many batches each replica accumulates; remove {option}"
        )
