"""``prepare``: makes a model, optimizer and data loader fault tolerant in one call.

It checks the arguments, joins the job, registers the named *parts* of the state that heals and checkpoints
carry, and wraps the script's objects. Only then does ``builder.start`` load a checkpoint or a peer's state.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from datetime import timedelta
from functools import partial
from typing import Any, Literal

import torch
from torch import nn
from torch.utils.data import DataLoader

from procguard.adapters.torch.model.parameter_groups import parameters_of
from procguard.adapters.torch.replicas.gradients.averaged import wrapper_of
from procguard.adapters.torch.replicas.gradients.optimizer import Optimizer, SchedulerLike, required_arguments
from procguard.adapters.torch.replicas.loop.state import loop_of
from procguard.adapters.torch.replicas.manager.manager_state import ManagerState
from procguard.adapters.torch.replicas.manager.script_state import with_plain_values
from procguard.adapters.torch.replicas.manager.training_manager import TrainingManager
from procguard.adapters.torch.replicas.setup.builder import ReplicaBuilder, reshard
from procguard.adapters.torch.replicas.setup.healed_parts import register_parts
from procguard.adapters.torch.replicas.verification.duplicate_data import DuplicateData
from procguard.adapters.torch.replicas.wrappers.discovered_state import DiscoveredState
from procguard.adapters.torch.replicas.wrappers.prepared import (
    PreparedModel,
    PreparedOptimizer,
    unknown_parameter_error,
)
from procguard.adapters.torch.replicas.wrappers.prepared_step import PreparedStep
from procguard.adapters.torch.state.model import ModelState
from procguard.arrays.dtensors import local
from procguard.client.step.train_state import DEFAULT_PART
from procguard.errors import UsageError


def prepare(
    model: nn.Module | Sequence[nn.Module],
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
    loader: DataLoader[Any] | None,
    scheduler: SchedulerLike | Sequence[SchedulerLike] | None = None,
    *,
    scheduler_interval: Literal["step", "epoch", "manual"] = "step",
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
    keep_every: int | timedelta | None = None,
    snapshot_every: int | None = None,
    snapshot_buffers: int | None = None,
    check_outliers: bool | None = None,
    audit_every: int | None = None,
    restore_attributes: bool = False,
    **manager_arguments: Any,
) -> tuple[TrainingManager, Any, Any, Any]:
    """Join a fault-tolerant job. Call on every rank, from the main thread.

    ::

        manager, model, optimizer, loader = prepare(model, optimizer, loader, checkpoint_dir="checkpoints")
        for epoch in loader.epochs(10):
            for inputs, labels in loader:
                optimizer.zero_grad()
                cross_entropy(model(inputs), labels).backward()
                optimizer.step()
        manager.shutdown()

    Each replica is a separate ``torch.distributed`` world. Gradients are averaged over all ranks of all
    replicas. If the job is already running, this call loads the training state from a peer, including the
    schedulers and gradient scalers that act on the optimizer. A job with one replica needs no lighthouse.

    Args:
        model: a module, which may be wrapped in torch's DDP. It may instead use ``fully_shard``, tensor
            parallelism, or the two combined. Move it to its device first: the device determines whether Gloo
            or NCCL is used. In a list of modules, those that no optimizer trains are returned as they are.
            Their state is still saved in checkpoints and sent to recovering replicas.
        optimizer: an optimizer over parameters of ``model``, or a list of them. The updates of one iteration
            commit together.
        loader: a ``DataLoader`` over the whole dataset, or None to load data yourself. Tensor-parallel ranks
            receive the same batch.
        scheduler: a learning rate scheduler, or one per optimizer.
        scheduler_interval: whether ``optimizer.step()`` advances the schedulers after each committed step or
            after each epoch, or the loop calls their ``step``. One that needs a metric is always "manual".
        batches_per_step: number of batches accumulated per step. Gradients are averaged across replicas after
            the last one.
        seed: seed of the sample order. Default: the seed of the loader's ``DistributedSampler`` or
            ``generator``, or 0.
        global_batch_size: samples per step over all replicas. Each step then trains on the same samples,
            however many replicas are alive. Loop over ``loader.micro_batches()`` in each step.
        seed_micro_batches: seed the random number generators for each batch, so that dropout and data
            augmentation do not depend on which rank computes it.
        shuffle_buffer, open_shards, skip_bad_batches: see ``ElasticLoader``.
        checkpoint_dir: a directory that all ranks share. The job resumes from the newest snapshot or
            checkpoint, and saves in the background and in ``manager.shutdown()``. SIGTERM and SIGUSR1 make
            the job save and exit with code 143, unless you pass other ``stop_signals``. With this option,
            ``progress_timeout`` defaults to "auto".
        checkpoint_every: steps or time between checkpoints on disk. Default: 10 minutes.
        keep_checkpoints: number of checkpoints to keep. Default: 3.
        keep_every: the steps or the time between milestones, which are checkpoints that are kept permanently.
        snapshot_every: steps between snapshots, which are in-memory checkpoints held by the ``procguard-run``
            launcher. Default: the shortest interval at which snapshots take at most 3% of the training time.
        snapshot_buffers: copies of the state to hold in memory, from 0 to 3. Default: 2. Setting
            ``snapshot_every`` raises the default to 3, to keep snapshots on schedule during disk writes.
        check_outliers: compute a step again if its gradients are unusually large, to tell faulty hardware
            from unusual data. By default, a job with ``checkpoint_dir`` reports such steps, and repeats only
            those with a million times the usual norm.
        audit_every: compute one step in this many twice, and compare the gradients. Default: never.
        restore_attributes: also heal and save the attributes of the models and optimizers that training
            changes, as ``Checkpointer`` does. A replica that heals gets its peer's values.
        manager_arguments: passed to ``Manager``. The defaults are ``min_replica_size=1``,
            ``use_async_quorum=False``, ``check_state_every=1000``, ``on_nonfinite="exclude"`` and a
            ``timeout`` of 10 minutes. Use ``state_dict`` and ``load_state_dict`` for additional state, such
            as counters.

    Returns:
        The ``Manager``, the ``PreparedModel``, the ``Optimizer``, and an ``ElasticLoader`` or None. If
        ``model`` or ``optimizer`` is a list, the corresponding result is a list too.

    Raises:
        UsageError: the arguments are invalid or unsupported, or ``checkpoint_dir`` belongs to another model
            or a running job.
        CheckpointError: all checkpoints in ``checkpoint_dir`` are damaged.
    """
    # Forward only the keyword options that differ from their defaults, so that the checks see which ones the
    # caller has set.
    passed = dict(locals())
    defaults = prepare.__kwdefaults__ or {}
    forwarded = [name for name in defaults if name not in ("scheduler_interval", "restore_attributes")]
    given = {name: passed[name] for name in forwarded if passed[name] != defaults[name]}
    load = manager_arguments.pop("load_state_dict", None)
    save = manager_arguments.pop("state_dict", None)
    builder = ReplicaBuilder(given | manager_arguments)
    if loader is None:
        _reject_data_options(builder)
    models = _as_list(model)
    optimizers = _as_list(optimizer)
    device = _validate(models, optimizers)
    schedulers = _schedulers_for(optimizers, scheduler, scheduler_interval, has_loader=loader is not None)
    if len(optimizers) > 1 and builder.options.use_async_quorum:
        raise UsageError("several optimizers update weights before the commit; remove use_async_quorum=True")
    if device.type == "cuda":
        torch.cuda.set_device(device)
    builder.connect_ranks(device)
    optimized = set(map(id, parameters_of(*optimizers)))
    trained = [
        module for module in models if len(models) == 1 or optimized & set(map(id, module.parameters()))
    ]
    layouts = [builder.detect_parallelism(module) for module in trained]
    if len({(layout.data_rank, layout.data_ranks) for layout in layouts}) > 1:
        raise UsageError("the models need different batches on the same rank; give them the same parallelism")
    for module in models:
        builder.broadcast(module)
    # Buffers may differ between replicas, so the comparison of their states leaves them out.
    manager = builder.join(device, *with_plain_values(load, save), ["model.buffers", "model.changes"])
    try:
        whole = models[0] if len(models) == 1 else nn.ModuleList(models)
        saved_optimizer, covered = register_parts(
            manager, whole, optimizers, restore_attributes=restore_attributes
        )
        elastic = None if loader is None else builder.loader(manager, loader)
        sampler = None if elastic is None else elastic.sampler
        # A script that loads its own data may give all replicas the same batches, which this check warns of.
        duplicates = DuplicateData(manager) if sampler is None and manager.has_peers else None
        # With several models, gradients are reduced after the backward pass, so that all replicas reduce the
        # models in the same order.
        wrap = partial(PreparedModel, overlaps=len(trained) == 1, duplicates=duplicates)
        wrapped = {
            id(module): wrap(manager, module, layout.local_group, sampler)
            for module, layout in zip(trained, layouts, strict=True)
        }
        managed = [
            schedule for schedule, interval in schedulers if schedule is not None and interval != "manual"
        ]
        # The optimizer wrappers advance the ``managed`` schedulers. ``DiscoveredState`` finds and saves those
        # that the script steps itself. ``PreparedStep`` makes the updates of all optimizers one commit.
        discovered = DiscoveredState(manager, optimizers, managed)
        shared = PreparedStep(manager, [*wrapped.values()], optimizers, sampler, discovered, duplicates)
        committing = _wrap_optimizers(manager, optimizers, schedulers, shared)
        # ``DEFAULT_PART`` holds the script's ``state_dict`` argument. All other parts so far are ProcGuard's.
        manager.own_parts = set(manager.registered_keys()) - {DEFAULT_PART}
        epoch = None if sampler is None else partial(getattr, sampler, "epoch")
        saved = ModelState(whole, saved_optimizer, builder.all_ranks)
        # ``saved`` already checkpoints the ``covered`` parts. Mapping them to None prevents a second copy.
        state = ManagerState(saved, sampler, dict.fromkeys(covered))
        builder.start(manager, state, optimizers, sorted(manager.own_parts), epoch, may_stay_open=True)
        # After a resume, the rest of the script's setup runs again. The first step undoes what it changes.
        builder.keep_resumed_state(manager, optimizers, manager.script_parts)
        if manager.current_step():
            discovered.resumed()
        results = [wrapped.get(id(module), module) for module in models]
        return manager, _like(model, results), _like(optimizer, committing), elastic
    except BaseException:
        manager.shutdown(wait=False)
        raise


def _reject_data_options(builder: ReplicaBuilder) -> None:
    if builder.options.data:
        name = next(iter(builder.options.data))
        raise UsageError(f"{name} requires a loader; pass one, or accumulate with model.no_sync()")


def _as_list(value: Any) -> list[Any]:
    return list(value) if isinstance(value, (list, tuple)) else [value]


def _like(given: Any, results: list[Any]) -> Any:
    """Return ``results`` in the form of the argument ``given``: a list, a tuple or a single value."""
    if isinstance(given, list):
        return results
    return tuple(results) if isinstance(given, tuple) else results[0]


def _schedulers_for(
    optimizers: list[Any], given: Any, interval: str, *, has_loader: bool
) -> list[tuple[SchedulerLike | None, str]]:
    """Return each optimizer's scheduler, or None, with the interval at which it is advanced."""
    if interval not in ("step", "epoch", "manual"):
        raise UsageError(f"scheduler_interval is {interval!r}; use 'step', 'epoch' or 'manual'")
    if interval == "epoch" and not has_loader:
        raise UsageError(
            "scheduler_interval='epoch' requires a loader; pass one, or step the scheduler yourself"
        )
    found: list[tuple[SchedulerLike | None, str]] = [(None, interval)] * len(optimizers)
    for scheduler in [item for item in _as_list(given) if item is not None]:
        own = [
            i for i, candidate in enumerate(optimizers) if candidate is getattr(scheduler, "optimizer", None)
        ]
        default_index = 0 if len(optimizers) == 1 else None
        index = own[0] if own else default_index
        if index is None or found[index][0] is not None:
            raise UsageError(
                f"the scheduler {type(scheduler).__name__} needs an optimizer of its own among those "
                "passed to prepare(); do not pass it, and keep calling its step()"
            )
        found[index] = scheduler, "manual" if required_arguments(scheduler) else interval
    return found


def _wrap_optimizers(
    manager: TrainingManager, optimizers: list[Any], schedulers: list[tuple[Any, str]], shared: PreparedStep
) -> list[PreparedOptimizer]:
    discovered = shared.discovered
    wrapped = []
    for index, (optimizer, (scheduler, interval)) in enumerate(zip(optimizers, schedulers, strict=True)):
        # ``DiscoveredState`` finds and saves a manual scheduler through its ``optimizer`` attribute. Any
        # other scheduler is registered here, or by the wrapper that advances it.
        if scheduler is not None and not (interval == "manual" and discovered.acts_on_optimizer(scheduler)):
            manager.settings.add_scheduler(f"the scheduler of optimizer {index}", scheduler)
        wrapped.append(PreparedOptimizer(manager, optimizer, scheduler, interval, shared))
        if scheduler is not None and interval == "manual" and not discovered.acts_on_optimizer(scheduler):
            loop_of(manager).register(manager, "schedule", scheduler)
    discovered.wrappers = wrapped
    return wrapped


def _validate(models: list[Any], optimizers: list[Any]) -> torch.device:
    """Raise ``UsageError`` for unsupported models or optimizers, and return the models' device."""
    are_modules = models and all(isinstance(model, nn.Module) for model in models)
    are_optimizers = optimizers and all(
        isinstance(optimizer, torch.optim.Optimizer) for optimizer in optimizers
    )
    if not (are_modules and are_optimizers):
        kinds = [
            ", ".join(type(item).__name__ for item in given) or "nothing" for given in (models, optimizers)
        ]
        raise UsageError(
            f"prepare() expects a module and an optimizer, or lists of them, got {kinds[0]} and {kinds[1]}; "
            "call prepare(model, optimizer, loader)"
        )
    if len(set(map(id, models + optimizers))) < len(models + optimizers):
        raise UsageError("a model or optimizer was passed to prepare() twice; list each one once")
    if any(hasattr(optimizer, "consolidate_state_dict") for optimizer in optimizers):
        raise UsageError(
            "ZeroRedundancyOptimizer is not supported; shard the optimizer state with fully_shard"
        )
    model = nn.ModuleList(models)
    reshard(model)
    is_wrapped = any(isinstance(optimizer, Optimizer) for optimizer in optimizers)
    if is_wrapped or any(wrapper_of(parameter) is not None for parameter in model.parameters()):
        raise UsageError("the model or optimizer is already wrapped by ProcGuard; call prepare() only once")
    known = {id(parameter) for parameter in model.parameters()}
    for parameter in parameters_of(*optimizers):
        if id(parameter) not in known:
            raise unknown_parameter_error(parameter)
    devices = {local(parameter).device for parameter in model.parameters()}
    if len(devices) != 1 or any(device.type not in ("cpu", "cuda") for device in devices):
        raise UsageError(
            f"the model's parameters are on {sorted(map(str, devices))}; move them to the CPU or to one CUDA "
            "device before prepare()"
        )
    return devices.pop()
