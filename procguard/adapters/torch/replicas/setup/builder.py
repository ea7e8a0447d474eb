"""``ReplicaBuilder``: the one setup sequence behind ``prepare`` and the framework integrations.

A front end calls ``connect_ranks`` to initialize ``torch.distributed``, ``detect_parallelism`` and
``broadcast`` for its model, ``join`` to create the Manager, and ``loader`` to divide the data. Finally,
``start`` loads the state from a checkpoint or a running peer.

After a resume, the rest of the script's setup runs again, and a line such as ``model.apply(init_weights)``
would overwrite the loaded state. To have the first step undo that, ``prepare`` ends with
``keep_resumed_state``. Lightning and Transformers call ``before_epoch_hooks`` instead, if they resume within
an epoch.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from procguard.adapters.tested_versions import warn_of_untested_versions
from procguard.adapters.torch.groups.group import ProcessGroupGloo, ProcessGroupNCCL
from procguard.adapters.torch.groups.rank_group import select_gloo_interface
from procguard.adapters.torch.groups.rank_values import all_gather_values
from procguard.adapters.torch.model.parallelism import Parallelism, fsdp_modules, parallelism_of
from procguard.adapters.torch.replicas.data.elastic_loader import ElasticLoader
from procguard.adapters.torch.replicas.data.elastic_sampler import ElasticSampler
from procguard.adapters.torch.replicas.data.generator_order import DistributedOrder, generator_seed
from procguard.adapters.torch.replicas.data.indexed_source import with_sampling
from procguard.adapters.torch.replicas.data.rank_batches import with_rank_batches
from procguard.adapters.torch.replicas.data.worker_signals import with_sigterm_safe_workers
from procguard.adapters.torch.replicas.loop.state import loop_of
from procguard.adapters.torch.replicas.manager.manager_state import ManagerState
from procguard.adapters.torch.replicas.manager.resumed_state import ResumedState
from procguard.adapters.torch.replicas.manager.training_manager import TrainingManager
from procguard.adapters.torch.replicas.setup.options import DEFAULT_TIMEOUT, SetupOptions
from procguard.arrays.complex_views import as_real
from procguard.arrays.dtensors import is_dtensor
from procguard.client.membership.lone_membership import has_rendezvous_lighthouse
from procguard.client.script_exit import script_exit
from procguard.client.step.train_state import DEFAULT_PART, StateFns
from procguard.env import TrainerSettings
from procguard.errors import UsageError
from procguard.system.logs import once_per_console

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class ReplicaBuilder:
    """Sets up one replica, in steps that a framework can call from its own hooks. All ranks call them."""

    def __init__(self, arguments: dict[str, Any]) -> None:
        self.options = SetupOptions.parse(arguments)
        self._has_nonfinite_policy = "on_nonfinite" in arguments
        self.rank = 0
        self.ranks = 1
        self.parallelism = Parallelism(0, 1)
        self._saved: ManagerState | None = None

    @property
    def all_ranks(self) -> tuple[int, ...]:
        return tuple(range(self.ranks))

    def connect_ranks(self, device: torch.device) -> None:
        """Initialize ``torch.distributed`` if the replica has several ranks."""
        rank = self.options.others.get("rank")
        ranks = self.options.others.get("world_size")
        if not dist.is_initialized():
            if str(ranks or os.environ.get("WORLD_SIZE") or 1) == "1":
                return
            _init_process_group(device, -1 if rank is None else rank, ranks or -1)
        actual = dist.get_rank(), dist.get_world_size()
        self.rank, self.ranks = actual
        if rank not in (None, self.rank) or ranks not in (None, self.ranks):
            raise UsageError(
                f"rank={rank} and world_size={ranks} differ from torch.distributed's {actual}; omit them, "
                "and launch each replica as a separate torch.distributed world"
            )
        self.parallelism = Parallelism(*actual)  # a framework may load data before it has the model

    def join(
        self,
        device: torch.device,
        load: Any,
        save: Any,
        replica_local_keys: Sequence[str],
        hooks: Sequence[object] = (),
    ) -> TrainingManager:
        """Create the Manager, which joins the job. Its state checks ignore ``replica_local_keys``.

        ``hooks`` is ignored, and remains for callers that were written for an older release.
        """
        warn_of_untested_versions()
        arguments = self.options.manager_arguments()
        arguments.update(rank=self.rank, world_size=self.ranks)
        if not arguments.get("pg"):
            arguments["pg"] = ProcessGroupNCCL() if device.type == "cuda" else ProcessGroupGloo()
        # With a barrier at the end of each step, no replica updates its weights while another still sends.
        arguments["pg"].confirms_steps = True
        settings = TrainerSettings.read()
        is_named = arguments.get("job_id") or arguments.get("replica_id")
        # The nodes of one world use the launcher's lighthouse only to meet, so the Manager would ignore it.
        # But a script has peers if it names its replicas, or splits the world, such as 8 launched ranks into
        # two replicas of 4. Then pass the address explicitly.
        if (is_named or self.ranks != settings.group_world_size) and has_rendezvous_lighthouse(settings):
            arguments["lighthouse_addr"] = arguments.get("lighthouse_addr") or str(settings.lighthouse)
        manager = TrainingManager(load_state_dict=load, state_dict=save, **arguments)
        manager.exclude_from_state_check(replica_local_keys)
        # Unless the user has chosen ``on_nonfinite``, the script may fix NaN gradients before the commit.
        loop_of(manager).script_may_repair = not (self._has_nonfinite_policy or settings.on_nonfinite)
        return manager

    def detect_parallelism(self, model: nn.Module) -> Parallelism:
        reshard(model)
        self.parallelism = parallelism_of(model, self.rank, self.ranks)
        return self.parallelism

    def broadcast(self, model: nn.Module) -> None:
        """Copy rank 0's unsharded parameters to all ranks. If none is sharded, copy the buffers too."""
        is_sharded = any(is_dtensor(parameter) for parameter in model.parameters())
        for tensor in chain(model.parameters(), () if is_sharded else model.buffers()):
            if self.ranks > 1 and not is_dtensor(tensor):
                dense = tensor.detach().contiguous()
                dist.broadcast(as_real(dense), 0)
                if not tensor.is_contiguous() and not torch.equal(dense, tensor):
                    tensor.detach().copy_(dense)

    def loader(
        self,
        manager: TrainingManager,
        loader: Any,
        seed: int | None = None,
        batches_per_step: int = 1,
        global_batch_size: int | None = None,
    ) -> ElasticLoader:
        """Divide the data among replicas and data-parallel ranks.

        ``seed`` and ``batches_per_step`` are the front end's defaults, which the user's options override. In
        contrast, a ``global_batch_size`` given here overrides the user's option.
        """
        options: dict[str, Any] = {"seed": seed, "batches_per_step": batches_per_step, **self.options.data}
        if global_batch_size is not None:
            options["global_batch_size"] = global_batch_size
        sampler: Any = getattr(loader, "sampler", None)
        # The order comes from the first of these: an explicit seed, a ``DistributedSampler``, and the
        # loader's ``generator``. For the last, ``seed`` stays None.
        seed = options.pop("seed")
        follows_sampler = False
        if type(sampler) is DistributedSampler:  # ElasticLoader takes over the sharding of the dataset
            if seed is None:
                seed = sampler.seed
                follows_sampler = sampler.shuffle
            loader = with_sampling(loader, batch_size=loader.batch_size, shuffle=sampler.shuffle)
        if seed is None:
            seed = _seed_unless_generator_is_shared(manager, loader)
        # A custom batch sampler may already give each rank its own batches, which must not be divided again.
        loader = with_rank_batches(loader, self.parallelism.data_ranks)
        elastic = ElasticLoader(
            manager,
            with_sigterm_safe_workers(loader) if manager.stops_on_sigterm else loader,
            seed=seed,
            group_rank=self.parallelism.data_rank,
            group_world_size=self.parallelism.data_ranks,
            **options,
        )
        # Shuffle as the script's ``DistributedSampler`` would have.
        if follows_sampler and seed is not None and isinstance(elastic.sampler, ElasticSampler):
            elastic.sampler.follow(seed, partial(DistributedOrder, len(elastic.dataset)))
        elif seed is None and manager.order_seed is not None and dist.is_initialized():
            # The seed came from each rank's own generator, but all ranks must divide the same order.
            manager.order_seed = all_gather_values(manager.order_seed)[0]
        return elastic

    def start(
        self,
        manager: TrainingManager,
        state: ManagerState,
        optimizers: Sequence[Any],
        essential: Sequence[str],
        epoch: Callable[[], int] | None,
        *,
        may_stay_open: bool = False,
    ) -> bool:
        """Enable checkpoints and ``verify_heals``, and load the state. Returns whether a peer had it.

        ``may_stay_open`` means that the script may exit without ``manager.shutdown()``, unlike a Trainer.
        """
        if manager.has_checkpoints:
            manager.start_checkpoints(state)
            if may_stay_open:
                script_exit.watch_raised_exits()
        # ``essential`` names the state whose difference after a heal is an error instead of a warning.
        manager.verify_heals(state.model.model, optimizers, essential, epoch)
        manager.start_gradient_checks(
            state.model.model, self.options.check_outliers, self.options.audit_every
        )
        has_healed = manager.catch_up()
        # ``keep_resumed_state`` must not reload the checkpoint over a peer's newer state.
        self._saved = state if manager.has_checkpoints and not has_healed else None
        return has_healed

    def keep_resumed_state(
        self,
        manager: TrainingManager,
        optimizers: Sequence[Any],
        parts: Callable[[], Mapping[str, StateFns]],
        *,
        is_mid_epoch: bool = False,
    ) -> None:
        """After a resume, have the first step undo what the script's repeated setup does to the state."""
        saved = self._saved
        self._saved = None
        if saved is not None and saved.resumed_progress is not None:
            is_mid_epoch = is_mid_epoch or "in_epoch" in saved.resumed_progress
            manager.resumed = ResumedState(
                saved.model.model, optimizers, parts, saved.reload_model, is_mid_epoch=is_mid_epoch
            )

    def before_epoch_hooks(self, manager: TrainingManager, optimizer: Any, framework: StateFns) -> None:
        """Prepare to undo a framework's repeated epoch-start hooks, whose effects a checkpoint has."""
        self.keep_resumed_state(manager, [optimizer], lambda: {DEFAULT_PART: framework}, is_mid_epoch=True)
        if manager.resumed is not None:
            manager.resumed.epoch_begins()


def buffer_keys(model: nn.Module, prefix: str) -> list[str]:
    return [f"{prefix}.{name}" for name, _ in model.named_buffers(remove_duplicate=False)]


def reshard(model: nn.Module) -> None:
    """Make ``parameters()`` return the shards, instead of the copies that a forward pass has gathered."""
    if any(type(module).__name__ == "FullyShardedDataParallel" for module in model.modules()):
        raise UsageError("FullyShardedDataParallel (FSDP1) is not supported; use fully_shard (FSDP2)")
    for module in fsdp_modules(model):
        module.reshard()


def _seed_unless_generator_is_shared(manager: TrainingManager, loader: Any) -> int | None:
    """Return None if the loader's generator may define the order, or else the default seed.

    Each replica's generator may differ. They agree on one order only if all load the same replica's state
    before the first commit, which ``init_sync=False`` turns off.
    """
    if manager.syncs_at_start or not isinstance(loader, DataLoader):
        return None
    if generator_seed(loader) is not None:
        _log.warning("With init_sync=False, replicas cannot share the loader's generator; pass seed instead")
    return 0


def _init_process_group(device: torch.device, rank: int, ranks: int) -> None:
    store, rank, ranks = next(dist.rendezvous("env://", rank, ranks))
    # torchrun's store survives restarts and still holds stale addresses, so prefix the keys with the restart
    # count. Multi-node replicas cannot do this, because their nodes' restart counts may differ.
    if os.environ.get("GROUP_WORLD_SIZE") == "1":
        store = dist.PrefixStore(f"attempt-{os.environ.get('TORCHELASTIC_RESTART_COUNT')}", store)
    timeout = 3 * DEFAULT_TIMEOUT  # the Manager must detect a hung peer before PyTorch's timeout expires
    select_gloo_interface()
    backend = "nccl" if device.type == "cuda" else "gloo"
    # From PyTorch 2.15 on, NCCL would otherwise take the GPU that LOCAL_RANK names, and not the model's.
    bound = device if backend == "nccl" and torch.__version__ >= "2.15" else None
    dist.init_process_group(
        backend, store=store, rank=rank, world_size=ranks, timeout=timeout, device_id=bound
    )
