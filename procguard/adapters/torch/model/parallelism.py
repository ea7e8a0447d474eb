"""Inspects how a model is distributed over the ranks of one replica: DDP, FSDP or tensor parallelism."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as TorchDDP

from procguard.adapters.torch import internals
from procguard.adapters.torch.groups.rank_values import all_gather_values
from procguard.arrays.dtensors import describe_sharding, is_dtensor, local
from procguard.errors import UsageError


class Parallelism(NamedTuple):
    """This rank's data-parallel rank (``data_rank``) and world size (``data_ranks``) within its replica."""

    data_rank: int
    data_ranks: int
    local_group: Any = None
    """The process group for averaging gradients within the replica, if ProcGuard has to do that itself."""


def fsdp_modules(model: nn.Module) -> list[Any]:
    return [module for module in model.modules() if internals.is_fsdp_module(module)]


def fsdp_units(model: nn.Module) -> dict[int, int]:
    """Map each parameter's ``id`` to its innermost FSDP module. Gradients arrive in descending order."""
    return {
        id(parameter): unit
        for unit, module in enumerate(fsdp_modules(model))
        for parameter in module.parameters()
    }


def ddp_modules(model: nn.Module) -> list[Any]:
    return [module for module in model.modules() if isinstance(module, TorchDDP)]


def compute_device(parameter: torch.Tensor) -> torch.device:
    """Return the device on which a parameter is used, even if FSDP offloads it to the CPU."""
    if is_dtensor(parameter) and parameter.device_mesh.device_type != parameter.device.type:
        return torch.empty(0, device=parameter.device_mesh.device_type).device
    return parameter.device


def describe(model: nn.Module) -> str:
    """Summarize the trainable parameters in one line, to check that replicas run the same model."""
    trained = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
    shapes = [(tuple(parameter.shape), str(parameter.dtype)) for parameter in trained.values()]
    size = sum(parameter.numel() for parameter in trained.values())
    # Do not change the summary's format, because replicas on different ProcGuard releases compare it.
    summary = f"{len(shapes)} parameters of {size:,} elements (shapes {_checksum(shapes)})"
    if not any(is_dtensor(parameter) for parameter in trained.values()):
        return summary
    shardings = [describe_sharding(parameter) for parameter in trained.values()]
    names = list(trained)
    kinds = [
        f"{names[shardings.index(kind)]} and {shardings.count(kind) - 1} more: {kind}"
        for kind in dict.fromkeys(shardings)
    ]
    return f"{summary} ({'; '.join(kinds)}; layouts {_checksum(shardings)})"


def parallelism_of(model: nn.Module, rank: int, ranks: int) -> Parallelism:
    """Determine how the replica's ranks divide the data, from the model's wrappers and sharding.

    All ranks must call this. Raises if their models differ, or a gradient would not be fully averaged.
    """
    if ranks == 1:
        return Parallelism(0, 1)
    descriptions = all_gather_values(describe(model))
    other = next((i for i, description in enumerate(descriptions) if description != descriptions[0]), None)
    if other is not None:
        raise UsageError(
            f"rank 0 has {descriptions[0]}, but rank {other} has {descriptions[other]}; prepare() requires "
            "the same model on all ranks. Wrap pipeline stages in ProcGuard's DistributedDataParallel"
        )
    if wrappers := ddp_modules(model):
        _require_all_ranks("torch's DDP", min(wrapper.process_group.size() for wrapper in wrappers), ranks)
        averaged = [
            parameter
            for wrapper in wrappers
            for name, parameter in wrapper.module.named_parameters()
            if name not in wrapper.parameters_to_ignore
        ]
        _require_managed("torch's DDP", model, averaged)
        return Parallelism(rank, ranks)
    meshes = [parameter.device_mesh for parameter in model.parameters() if is_dtensor(parameter)]
    if not meshes:
        # No wrapper averages the gradients within the replica, so ProcGuard must.
        return Parallelism(rank, ranks, dist.group.WORLD)
    _require_all_ranks("the model's device mesh", max(mesh.size() for mesh in meshes), ranks)
    groups = [group for module in fsdp_modules(model) for group in internals.fsdp_parameter_groups(module)]
    if not groups:
        return Parallelism(0, 1)  # tensor parallelism only: all ranks need the same batch
    # The ranks of an FSDP mesh get different batches. Those along other mesh dimensions share a batch.
    members = max((group.mesh_info.mesh.mesh.flatten().tolist() for group in groups), key=len)
    if len(members) > 1:
        sharded = [parameter for group in groups for parameter in internals.fsdp_parameters(group)]
        _require_managed("fully_shard", model, sharded)
    return Parallelism(members.index(rank), len(members))


def ranks_share_gradients(model: nn.Module, ranks: int, step_failed: bool) -> bool | None:
    """Return whether a replica's ranks average their gradients. All ranks of the replica must call this.

    Without DDP or FSDP, the training loop may still average them manually. This is detected by comparing
    gradient norms across ranks. Returns None if that is inconclusive: the step failed, or no parameter has a
    finite, nonzero norm on every rank.
    """
    if (
        ddp_modules(model)
        or any(is_dtensor(parameter) for parameter in model.parameters())
        or fsdp_modules(model)
    ):
        return True
    if not dist.is_initialized():
        return False
    if dist.get_world_size() != ranks:
        return True  # no process group to compare norms over, so assume that gradients are averaged
    norms = [
        0.0 if parameter.grad is None else float(local(parameter.grad).float().norm())
        for parameter in model.parameters()
    ]
    gathered = all_gather_values((describe(model), step_failed, norms))
    descriptions, failures, all_norms = zip(*gathered, strict=True)
    # Different models, such as pipeline stages, have no gradients to compare.
    if len(set(descriptions)) > 1:
        return True
    comparable = [norms for norms in zip(*all_norms, strict=False) if all(0 < n < torch.inf for n in norms)]
    if any(failures) or not comparable:
        return None
    # Different batches practically never give the same norm, so two equal norms show an average.
    return any(len(set(norms)) < ranks for norms in comparable)


def _require_all_ranks(what: str, size: int, ranks: int) -> None:
    if size != ranks:
        raise UsageError(
            f"{what} spans {size} of the {ranks} ranks of this replica, so the ranks would train different "
            "models; include all ranks, for example with fully_shard over the remaining mesh dimension"
        )


def _require_managed(wrapper: str, model: nn.Module, managed: Sequence[torch.Tensor]) -> None:
    known = {id(parameter) for parameter in managed}
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and id(parameter) not in known:
            raise UsageError(
                f"parameter {name!r} is not managed by {wrapper}, so the ranks of a replica would not "
                f"average its gradient; apply {wrapper} to the root module"
            )


def _checksum(value: object) -> str:
    return f"{zlib.crc32(repr(value).encode()):08x}"
