"""Recreates optimizer parameter groups that were added during training, so that saved state can be loaded.

For example, a script that calls ``add_param_group`` at step 100 and resumes at step 200 never makes that
call, so its optimizer has fewer groups than the checkpoint.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch


def restore_groups(optimizer: Any, groups: Sequence[Sequence[torch.Tensor]]) -> None:
    """Add the missing ``groups`` to the optimizer. Call ``load_state_dict`` next to set their options.

    Also patches ``add_param_group``, so that it is a no-op if the script later adds one of these groups.
    """
    optimizer = getattr(optimizer, "optimizer", optimizer)  # unwraps Accelerate's optimizer
    add, restored = optimizer.add_param_group, [set(map(id, group)) for group in groups]
    for group in groups:
        add({"params": list(group)})

    def add_param_group(param_group: dict[str, Any]) -> None:
        given = param_group["params"]
        if not isinstance(given, set):  # leave a set as it is, so that PyTorch still rejects it
            param_group["params"] = given = [given] if isinstance(given, torch.Tensor) else list(given)
        identities = {id(each[1] if isinstance(each, tuple) else each) for each in given}
        if identities in restored:
            restored.remove(identities)
        else:
            add(param_group)

    optimizer.add_param_group = add_param_group
