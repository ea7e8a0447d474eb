"""The private attributes of optimizers and learning rate schedulers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

SCHEDULE_ATTRS = ("_milestones", "_schedule_phases")
"""Where ``SequentialLR`` and ``OneCycleLR`` keep their constructor's arguments."""


def is_optimizer_key(name: str) -> bool:
    """Return whether an optimizer's attribute is in its state dict, or is PyTorch's own bookkeeping."""
    return name in ("state", "param_groups", "defaults", "step") or name.startswith(
        ("_optimizer_", "_opt_called", "_zero_grad_", "_warned_", "_step_")
    )


def unscales_gradients_itself(optimizer: Any) -> bool:
    return bool(getattr(optimizer, "_step_supports_amp_scaling", False))


def nested_schedulers(scheduler: Any) -> list[Any]:
    return list(vars(scheduler).get("_schedulers", ()))


def last_phase(state: Mapping[str, Any]) -> tuple[int, Mapping[str, Any]] | None:
    """For the state dict of a ``SequentialLR``, return the first step and the state of its last scheduler."""
    if not (state.get("_milestones") and state.get("_schedulers")):
        return None
    return int(state["_milestones"][-1]), state["_schedulers"][-1]


def set_last_lr(scheduler: Any, rates: list[Any]) -> None:
    scheduler._last_lr = rates
