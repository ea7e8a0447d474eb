"""The state of DeepSpeed and FSDP1, which each rank saves as it holds it, without collectives.

ProcGuard does not know how these engines divide their tensors, so only the same ranks can resume them. This
module imports neither engine.
"""

from __future__ import annotations

import enum
import inspect
import logging
import sys
from collections.abc import Iterable
from functools import cache
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parameter import is_lazy

from procguard.adapters.torch import internals
from procguard.adapters.torch.model import held_tensors
from procguard.adapters.torch.model.optimizer_state import load_optimizer_state, optimizers_in
from procguard.errors import UsageError

_WRAPPERS = (
    ("torch.nn.parallel", "DistributedDataParallel"),
    ("torch.distributed.fsdp", "FullyShardedDataParallel"),
    ("deepspeed.runtime.engine", "DeepSpeedEngine"),
    internals.COMPILED_MODULE,
)

_log = logging.getLogger(__name__)


def engine_state(model: Any, optimizers: list[Any]) -> DeepSpeedState | Fsdp1State | None:
    """Return the object that saves ``model`` and its optimizers, or None for a model without an engine."""
    modules = list(model.modules()) if isinstance(model, nn.Module) else []
    for module in modules:
        if _is_instance(module, "deepspeed.runtime.engine", "DeepSpeedEngine"):
            if module is not model:
                raise UsageError(
                    f"the {type(model).__name__} contains a DeepSpeed engine; pass the engine itself as the "
                    "model, and further engines in the state dictionary"
                )
            return DeepSpeedState(model)
    return Fsdp1State(model, optimizers) if any(map(_is_fsdp1, modules)) else None


def local_tensors(module: nn.Module) -> dict[str, torch.Tensor]:
    """Return the memory that this rank holds of a module: whole tensors, ZeRO partitions or flat shards."""
    found = {}
    for name, submodule in module.named_modules():
        if _is_fsdp1(submodule) and (shard := internals.fsdp1_shard(submodule)) is not None:
            found[f"{name}.shard"] = shard.detach()
    return found | _local_memory((*module.named_parameters(), *module.named_buffers()))


def own_local_tensors(module: nn.Module) -> dict[str, torch.Tensor]:
    """Like ``local_tensors``, but without those of the submodules."""
    found = _local_memory(
        (*internals.own_parameters_of(module).items(), *internals.buffers_of(module).items())
    )
    if _is_fsdp1(module) and (shard := internals.fsdp1_shard(module)) is not None:
        found["shard"] = shard.detach()
    return found


def _local_memory(named: Iterable[tuple[str, Any]]) -> dict[str, torch.Tensor]:
    return {
        name: getattr(tensor, "ds_tensor", tensor).detach()
        for name, tensor in named
        if not (tensor is None or is_lazy(tensor) or internals.is_fsdp1_flattened(tensor))
    }


def is_wrapper(module: nn.Module) -> bool:
    """Return whether a module only runs another one, so that its own attributes belong to the process."""
    kind: type = type(module)
    return _is_wrapper_class(kind)


def unwrapped(module: nn.Module) -> nn.Module:
    while is_wrapper(module) and len(inner := list(module.children())) == 1:
        module = inner[0]
    return module


@cache
def _is_wrapper_class(kind: type) -> bool:
    return any(issubclass(kind, getattr(sys.modules.get(module), name, ())) for module, name in _WRAPPERS)


def load_local_tensors(module: nn.Module, saved: dict[str, torch.Tensor]) -> None:
    own = local_tensors(module)
    _require_same_layout(own, saved)
    for name, tensor in own.items():
        tensor.copy_(saved[name])


def _require_same_layout(own: dict[str, torch.Tensor], saved: dict[str, torch.Tensor]) -> None:
    """``copy_`` would broadcast a tensor of another shape without an error."""
    if name := min(own.keys() ^ saved.keys(), default=None):
        raise UsageError(f"only {'this model' if name in own else 'the checkpoint'} has {name!r}")
    for name, tensor in own.items():
        if tensor.shape != saved[name].shape:
            raise UsageError(
                f"this rank's part of {name!r} has shape {list(saved[name].shape)} in the checkpoint and "
                f"{list(tensor.shape)} in this model"
            )


class Fsdp1State:
    """A model that contains ``FullyShardedDataParallel``, and its optimizers."""

    replicated = None

    def __init__(self, model: nn.Module, optimizers: list[Any]) -> None:
        self._model = model
        self._optimizers = [inner for optimizer in optimizers for inner in optimizers_in(optimizer)]
        for optimizer in self._optimizers:
            held_tensors.watch(optimizer)

    def state_dict(self) -> dict[str, Any]:
        return {
            "kind": "FSDP1",
            "module": local_tensors(self._model),
            "optimizers": [held_tensors.state_of(optimizer) for optimizer in self._optimizers],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        _require_kind(state, "FSDP1")
        if len(state["optimizers"]) != len(self._optimizers):
            raise UsageError(f"it has {len(state['optimizers'])} optimizers, not {len(self._optimizers)}")
        for module in filter(_is_fsdp1, self._model.modules()):
            # After an evaluation, FSDP keeps the gathered weights, and would use them in the next step.
            internals.reshard_fsdp1(module)
        load_local_tensors(self._model, state["module"])
        for optimizer, saved in zip(self._optimizers, state["optimizers"], strict=True):
            load_optimizer_state(optimizer, saved)


class DeepSpeedState:
    """A DeepSpeed engine, with its optimizer, schedule and counters.

    Attributes:
        saves_weights: ``JobState`` clears it below ZeRO 3, and saves the weights once instead of per rank.
        replicated: the module and the ranks that each hold all of its weights, or None with ZeRO 3.
    """

    COUNTERS = ("global_steps", "global_samples", "skipped_steps", "micro_steps")

    def __init__(self, engine: Any) -> None:
        _reject_untested_features(engine)
        self._engine = engine
        stage = int(engine.zero_optimization_stage())
        self._kind = f"DeepSpeed ZeRO {stage} in {next(engine.module.parameters()).dtype}"
        self.replicated: tuple[nn.Module, tuple[int, ...]] | None = None
        if stage < 3:
            ranks = dist.get_process_group_ranks(engine.seq_data_parallel_group)
            self.replicated = engine.module, tuple(sorted(ranks))
        self.saves_weights = True

    def state_dict(self) -> dict[str, Any]:
        engine = self._engine
        optimizer = engine.optimizer.state_dict() if self._is_trained else {}
        scaler = getattr(optimizer.get("loss_scaler"), "__dict__", {})
        return {
            "kind": self._kind,
            "module": local_tensors(engine.module) if self.saves_weights else {},
            # What is left out describes the layout, and is taken from the live engine.
            "optimizer": {key: value for key, value in optimizer.items() if _is_data(value)},
            "loss_scaler": {key: value for key, value in scaler.items() if _is_data(value)},
            "scheduler": engine.lr_scheduler and engine.lr_scheduler.state_dict(),
            "counters": {name: getattr(engine, name) for name in self.COUNTERS},
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        engine = self._engine
        _require_kind(state, self._kind)
        if engine.global_steps > (steps := state["counters"]["global_steps"]):
            _log.warning(
                "The script loaded DeepSpeed's step %d, but ProcGuard resumes its own step %d. To continue "
                "from DeepSpeed's checkpoint, choose another checkpoint directory",
                engine.global_steps,
                steps,
            )
        if self.replicated is None:
            engine.empty_partition_cache()  # gathered weights would outlive the load
        if self.saves_weights:
            load_local_tensors(engine.module, state["module"])
        if self._is_trained:
            self._load_optimizer(state)
        if engine.lr_scheduler and state["scheduler"]:
            engine.lr_scheduler.load_state_dict(state["scheduler"])
        for name, value in state["counters"].items():
            setattr(engine, name, value)

    @property
    def _is_trained(self) -> bool:
        return hasattr(self._engine.optimizer, "state_dict")

    def _load_optimizer(self, state: dict[str, Any]) -> None:
        optimizer = self._engine.optimizer
        live = optimizer.state_dict()
        _require_same_layout(_master_weights(live), _master_weights(state["optimizer"]))
        getattr(live.get("loss_scaler"), "__dict__", {}).update(state["loss_scaler"])
        merged = live | state["optimizer"]
        if "state_dict_list" in inspect.signature(optimizer.load_state_dict).parameters:
            # ZeRO expects the states of all ranks, but reads only this rank's entry.
            by_rank = [merged] * dist.get_world_size(self._engine.seq_data_parallel_group)
            optimizer.load_state_dict(by_rank, load_optimizer_states=True, load_from_fp32_weights=True)
        elif "param_groups" in merged:
            load_optimizer_state(optimizer, merged)
        else:
            optimizer.load_state_dict(merged)


def _master_weights(optimizer_state: dict[str, Any]) -> dict[str, torch.Tensor]:
    return {
        f"{key}[{index}]": group
        for key, groups in optimizer_state.items()
        if isinstance(groups, list)
        for index, group in enumerate(groups)
        if isinstance(group, torch.Tensor)
    }


def _reject_untested_features(engine: Any) -> None:
    offloads = engine.zero_offload_optimizer(), engine.zero_offload_param()
    features = {
        "pipeline parallelism": engine.pipeline_parallelism,
        "mixture-of-experts layers": engine.has_moe_layers,
        "tensor parallelism": engine.mp_world_size > 1,
        "offloading to NVMe": any(offload is not None and offload.device == "nvme" for offload in offloads),
        "elastic_checkpoint": engine.zero_elastic_checkpoint(),
    }
    for name in (name for name, is_used in features.items() if is_used):
        raise UsageError(
            f"ProcGuard cannot resume a DeepSpeed engine with {name}. Keep the script's own checkpoints, and "
            "run it with procguard-run --max-restarts, without --auto-prepare or a Checkpointer"
        )


def _require_kind(state: dict[str, Any], kind: str) -> None:
    if state["kind"] != kind:
        raise UsageError(f"it was saved by {state['kind']}, and this job uses {kind}")


def _is_data(value: Any) -> bool:
    if isinstance(value, dict):
        return all(type(key) in (str, int) and _is_data(item) for key, item in value.items())
    if isinstance(value, (list, tuple)):
        return all(map(_is_data, value))
    is_scalar = value is None or isinstance(value, (int, float, str, torch.Tensor))
    return is_scalar and not isinstance(value, enum.Enum)


def _is_fsdp1(module: nn.Module) -> bool:
    return _is_instance(module, "torch.distributed.fsdp", "FullyShardedDataParallel")


def _is_instance(value: Any, module: str, name: str) -> bool:
    return isinstance(value, getattr(sys.modules.get(module), name, ()))
