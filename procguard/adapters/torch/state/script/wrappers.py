"""Finds the objects inside the wrappers of Accelerate and Fabric, without importing either."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from procguard.adapters.torch.state.model import ADDED_PARAMS_KEY, ModelState

_FABRIC_MODULE = "_forward_module"


def inner_model(model: Any) -> Any:
    """Return the module with its parallelism, such as the DDP wrapper."""
    return getattr(model, _FABRIC_MODULE) if _is_a(model, "_FabricModule") else model


def inner_optimizer(optimizer: Any) -> Any:
    while _is_a(optimizer, "AcceleratedOptimizer") or _is_a(optimizer, "_FabricOptimizer"):
        optimizer = optimizer.optimizer
    return optimizer


def inner_scheduler(scheduler: Any) -> Any:
    return scheduler.scheduler if _is_a(scheduler, "AcceleratedScheduler") else scheduler


def loss_scaler_of(optimizers: Sequence[Any]) -> Any:
    """Return the scaler that a framework has created for float16, which its script never sees, or None."""
    for optimizer in optimizers:
        if _is_a(optimizer, "AcceleratedOptimizer"):
            return optimizer.scaler
        if _is_a(optimizer, "_FabricOptimizer"):
            return getattr(optimizer._strategy.precision, "scaler", None)
    return None


def rename_fabric_parameters(state: dict[str, Any], model: ModelState) -> None:
    """Remove the prefix of Fabric's wrapper, which older checkpoints have in their optimizer state."""

    def rename(name: Any) -> Any:
        is_unknown = isinstance(name, str) and name not in model.parameters
        return name.removeprefix(f"{_FABRIC_MODULE}.") if is_unknown else name

    optimizer = state["optimizer"]
    optimizer["state"] = {rename(name): values for name, values in optimizer["state"].items()}
    for group in optimizer["param_groups"]:
        group["params"] = list(map(rename, group["params"]))
    state[ADDED_PARAMS_KEY] = [(rename(name), trains) for name, trains in state[ADDED_PARAMS_KEY] or ()]


def _is_a(value: Any, name: str) -> bool:
    packages = "accelerate.", "lightning.", "lightning_fabric."
    return any(base.__name__ == name and base.__module__.startswith(packages) for base in type(value).__mro__)
