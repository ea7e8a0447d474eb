"""``prepare``: makes a model, optimizer and data loader fault tolerant in one call."""

from __future__ import annotations

import os
from datetime import timedelta
from functools import partial
from itertools import chain
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from procguard.adapters.torch.checkpointing.manager_state import ManagerState
from procguard.adapters.torch.checkpointing.model_state import ModelState
from procguard.adapters.torch.ddp import wrapper_of
from procguard.adapters.torch.elastic_loader import ElasticLoader
from procguard.adapters.torch.indexed_source import COPIED
from procguard.adapters.torch.optimizer import Optimizer, Schedule
from procguard.adapters.torch.parallelism import Parallelism, fsdp_modules, parallelism_of
from procguard.adapters.torch.prepared import PreparedModel, PreparedOptimizer, foreign_parameter
from procguard.adapters.torch.trainer_manager import PATIENCE, join_for_trainer, process_group_for
from procguard.adapters.torch.training_manager import TrainingManager
from procguard.adapters.torch.worker_signals import surviving_sigterm
from procguard.client.checkpoint.shards import is_dtensor, local
from procguard.errors import UsageError

DEFAULTS: dict[str, Any] = {
    "min_replica_size": 1,
    "check_state_every": 1000,
    "on_nonfinite": "exclude",
    "state_dict": None,
    "load_state_dict": None,
}


def prepare(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    loader: DataLoader[Any] | None,
    scheduler: Schedule | None = None,
    *,
    batches_per_step: int = 1,
    seed: int | None = None,
    global_batch_size: int | None = None,
    seed_micro_batches: bool = False,
    shuffle_buffer: int = 0,
    open_shards: int | None = None,
    skip_bad_batches: bool = False,
    checkpoint_dir: str | os.PathLike[str] | None = None,
    checkpoint_every: int | timedelta | None = None,
    keep_checkpoints: int | None = None,
    snapshot_every: int | None = None,
    snapshot_buffers: int | None = None,
    **manager_arguments: Any,
) -> tuple[TrainingManager, PreparedModel, Optimizer, Any]:
    """Join a fault-tolerant job. Call on every rank, from the main thread.

    ::

        manager, model, optimizer, loader = prepare(model, optimizer, loader, checkpoint_dir="checkpoints")
        while loader.epoch < 10:
            for inputs, labels in loader:
                optimizer.zero_grad()
                cross_entropy(model(inputs), labels).backward()
                optimizer.step()
        manager.shutdown()

    Each replica is a separate ``torch.distributed`` world. Gradients are averaged over all ranks of all
    replicas, and a replica that joins loads the model, optimizer and scheduler from a peer. A job with
    one replica needs no lighthouse.

    Args:
        model: a plain module, a module in torch's DDP, or a module under ``fully_shard``, tensor parallelism,
            or both. It must be on its device already, which selects Gloo or NCCL.
        optimizer: an optimizer over parameters of ``model``.
        loader: a ``DataLoader`` over the whole dataset, or None to load data yourself. Tensor-parallel ranks
            receive the same batch.
        scheduler: advanced by ``optimizer.step()`` once per committed step. Do not step it yourself.
        batches_per_step: number of batches accumulated per step. Gradients are averaged across replicas after
            the last one.
        seed: seed of the sample order. Default: that of the loader's ``DistributedSampler``, or 0.
        global_batch_size: samples per step over all replicas. Each step then trains on the same samples,
            however many replicas are alive. Loop over ``loader.micro_batches()`` in each step.
        seed_micro_batches: seed the random number generators for each batch, so that dropout and data
            augmentation do not depend on which rank computes it.
        shuffle_buffer, open_shards, skip_bad_batches: see ``ElasticLoader``.
        checkpoint_dir: a directory that all ranks share. The job resumes from the newest snapshot or
            checkpoint, and saves in the background and in ``manager.shutdown()``. SIGTERM and SIGUSR1 then
            make it save and exit with code 143, unless you pass other ``stop_signals``, and
            ``progress_timeout`` defaults to "auto".
        checkpoint_every: steps or time between checkpoints on disk. Default: 10 minutes.
        keep_checkpoints: number of checkpoints to keep. Default: 3.
        snapshot_every: steps between snapshots in the memory of ``procguard-run``. Default: as often as is
            possible with 3% of the training time.
        snapshot_buffers: copies of the state to hold in memory, from 0 to 3. Default: 2, or 3 with
            ``snapshot_every``.
        manager_arguments: passed to ``Manager``. The defaults are ``min_replica_size=1``,
            ``use_async_quorum=False``, ``check_state_every=1000``, ``on_nonfinite="exclude"`` and a
            ``timeout`` of 10 minutes. Use ``state_dict`` and ``load_state_dict`` for additional state, such
            as a ``GradScaler``.

    Returns:
        The ``Manager``, the wrapped model, the wrapped optimizer, and an ``ElasticLoader`` or None.

    Raises:
        UsageError: the arguments would not train the same model as a single process, or
            ``checkpoint_dir`` belongs to another model or a running job.
        CheckpointError: all checkpoints in ``checkpoint_dir`` are damaged.
    """
    options: dict[str, Any] = {
        "batches_per_step": batches_per_step,
        "seed": seed,
        "global_batch_size": global_batch_size,
        "seed_micro_batches": seed_micro_batches,
        "shuffle_buffer": shuffle_buffer,
        "open_shards": open_shards,
        "skip_bad_batches": skip_bad_batches,
    }
    given = [name for name, value in options.items() if value != prepare.__kwdefaults__[name]]  # type: ignore[index]
    if loader is None and given:
        raise UsageError(f"{given[0]} requires a loader; pass one, or accumulate with model.no_sync()")
    device = _validate(model, optimizer)
    if device.type == "cuda":
        torch.cuda.set_device(device)
    rank, ranks = join_replica(device, manager_arguments)
    parallelism = parallelism_of(model, rank, ranks)
    if ranks > 1:
        broadcast_unsharded(model)
    arguments: dict[str, Any] = DEFAULTS | manager_arguments | {"rank": rank, "world_size": ranks}
    arguments |= {
        "checkpoint_dir": checkpoint_dir,
        "checkpoint_every": checkpoint_every,
        "keep_checkpoints": keep_checkpoints,
        "snapshot_every": snapshot_every,
        "snapshot_buffers": snapshot_buffers,
    }
    group = arguments["pg"] = arguments.get("pg") or process_group_for(device)
    group.confirms_steps = True  # no replica commits while another has gradients left to send
    manager = join_for_trainer(device=device, each_its_own=["model.buffers"], **arguments)
    try:
        manager.register_state_dict_fn("model", partial(_load_model, model), partial(_model_state, model))
        manager.register_state_dict_fn("optimizer", optimizer.load_state_dict, optimizer.state_dict)
        elastic = None if loader is None else loader_for(manager, loader, parallelism, **options)
        wrapped = PreparedModel(manager, model, parallelism.local_group, elastic.sampler if elastic else None)
        committing = PreparedOptimizer(manager, optimizer, scheduler, wrapped)
        if manager.has_checkpoints:
            trained, sampler = (
                ModelState(model, optimizer, tuple(range(ranks))),
                elastic.sampler if elastic else None,
            )
            manager.start_checkpoints(ManagerState(trained, sampler, {"model": None, "optimizer": None}))
        return manager, wrapped, committing, elastic
    except BaseException:
        manager.shutdown(wait=False)
        raise


def _validate(model: nn.Module, optimizer: torch.optim.Optimizer) -> torch.device:
    """Check the model and optimizer, and return the model's device."""
    if not isinstance(model, nn.Module) or not isinstance(optimizer, torch.optim.Optimizer):
        raise UsageError(
            f"prepare() expects a module and an optimizer, got {type(model).__name__} and "
            f"{type(optimizer).__name__}; call prepare(model, optimizer, loader)"
        )
    if any(type(module).__name__ == "FullyShardedDataParallel" for module in model.modules()):
        raise UsageError("FullyShardedDataParallel (FSDP1) is not supported; use fully_shard")
    for module in fsdp_modules(model):
        module.reshard()  # after a forward pass, parameters() would return the unsharded copies
    if isinstance(optimizer, Optimizer) or any(wrapper_of(each) is not None for each in model.parameters()):
        raise UsageError("the model or optimizer is already wrapped by ProcGuard; call prepare() only once")
    known = {id(parameter) for parameter in model.parameters()}
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            if id(parameter) not in known:
                raise foreign_parameter(parameter)
    devices = {local(parameter).device for parameter in model.parameters()}
    if len(devices) != 1 or any(device.type not in ("cpu", "cuda") for device in devices):
        raise UsageError(
            f"the model's parameters are on {sorted(map(str, devices))}; move them to the CPU or to one CUDA "
            "device before prepare()"
        )
    return devices.pop()


def join_replica(device: torch.device, arguments: dict[str, Any]) -> tuple[int, int]:
    """Return this rank and the replica's size, initializing ``torch.distributed`` if that is needed."""
    rank, ranks = arguments.get("rank"), arguments.get("world_size")
    if not dist.is_initialized():
        if str(ranks or os.environ.get("WORLD_SIZE") or 1) == "1":
            return 0, 1
        backend = "nccl" if device.type == "cuda" else "gloo"
        store, rank, ranks = next(dist.rendezvous("env://", -1 if rank is None else rank, ranks or -1))
        # torchrun keeps its store, with the previous attempt's addresses, across restarts. Each node counts
        # restarts separately, so the count identifies the attempt only in a single-node replica.
        if os.environ.get("GROUP_WORLD_SIZE") == "1":
            store = dist.PrefixStore(f"attempt-{os.environ.get('TORCHELASTIC_RESTART_COUNT')}", store)
        timeout = 3 * PATIENCE  # longer than the Manager's default, or a hung peer could kill this rank
        dist.init_process_group(backend, store=store, rank=rank, world_size=ranks, timeout=timeout)
    actual = dist.get_rank(), dist.get_world_size()
    if rank not in (None, actual[0]) or ranks not in (None, actual[1]):
        raise UsageError(
            f"rank={rank} and world_size={ranks} differ from torch.distributed's {actual}; omit them, and "
            "launch each replica as a separate torch.distributed world"
        )
    return actual


def broadcast_unsharded(model: nn.Module) -> None:
    """Start all ranks from rank 0's values, as torch's DDP does. A sharded model keeps its own buffers."""
    is_sharded = any(is_dtensor(each) for each in model.parameters())
    for tensor in chain(model.parameters(), () if is_sharded else model.buffers()):
        if not is_dtensor(tensor):
            dense = tensor.detach().contiguous()
            dist.broadcast(dense, 0)
            if not tensor.is_contiguous() and not torch.equal(dense, tensor):
                tensor.detach().copy_(dense)


def loader_for(
    manager: TrainingManager,
    loader: DataLoader[Any],
    ranks: Parallelism,
    seed: int | None = None,
    **options: Any,
) -> ElasticLoader:
    """Wrap a loader for these ranks. ``options`` are passed to ``ElasticLoader``."""
    sampler: Any = getattr(loader, "sampler", None)
    if type(sampler) is DistributedSampler:  # ElasticLoader divides the data instead
        seed = sampler.seed if seed is None else seed
        copied = {name: getattr(loader, name) for name in COPIED}
        loader = DataLoader(loader.dataset, loader.batch_size, sampler.shuffle, **copied)
    return ElasticLoader(
        manager,
        surviving_sigterm(loader) if manager.stops_on_sigterm else loader,
        seed=seed or 0,
        group_rank=ranks.data_rank,
        group_world_size=ranks.data_ranks,
        **options,
    )


def _model_state(model: nn.Module) -> dict[str, Any]:
    """Buffers are copied, because the forward pass may update them while a peer is still reading."""
    buffers = {id(buffer) for buffer in model.buffers()}
    state: dict[str, Any] = {"parameters": {}, "buffers": {}}
    for name, value in model.state_dict(keep_vars=True).items():
        if id(value) in buffers:
            state["buffers"][name] = value.detach().clone()
        else:
            state["parameters"][name] = value
    return state


def _load_model(model: nn.Module, state: dict[str, Any]) -> None:
    values = model.state_dict()  # carries the module versions that load_state_dict consults
    values.clear()
    values.update(state["parameters"] | state["buffers"])
    model.load_state_dict(values)
