"""Recreates the parameter groups that a script added to its optimizer during training.

A restarted script builds the optimizer as it was at step 0, but may resume after the step in which it would
call ``add_param_group``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch


def restore_groups(optimizer: Any, groups: Sequence[Sequence[torch.Tensor]]) -> None:
    """Append groups of parameters. ``load_state_dict`` must follow, to set their hyperparameters.

    If the script later adds one of these groups itself, that call leaves the restored group as it is.
    """
    optimizer = getattr(optimizer, "optimizer", optimizer)  # unwraps Accelerate's optimizer
    add, restored = optimizer.add_param_group, [set(map(id, group)) for group in groups]
    for group in groups:
        add({"params": list(group)})

    def add_param_group(param_group: dict[str, Any]) -> None:
        given = param_group["params"]
        if not isinstance(given, set):  # PyTorch rejects a set, because it has no order
            param_group["params"] = given = [given] if isinstance(given, torch.Tensor) else list(given)
        identities = {id(each[1] if isinstance(each, tuple) else each) for each in given}
        if identities in restored:
            restored.remove(identities)
        else:
            add(param_group)

    optimizer.add_param_group = add_param_group
