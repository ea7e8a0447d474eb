"""Makes a Lightning ``Trainer`` that would ignore or reject the launched ranks train on them with DDP.

Under torchrun, such a script either fails or trains a separate model in each process. With
``--auto-prepare``, it trains one model, with or without replicas.

``lightning`` calls ``arguments_for_all_ranks`` when a ``Trainer`` is created, and again in ``fit``.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist

from procguard.env import TrainerSettings
from procguard.system.logs import once_per_console

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


def arguments_for_all_ranks(arguments: Mapping[str, Any], *, is_fitting: bool) -> dict[str, Any]:
    """Return the ``Trainer`` arguments to replace, if any.

    A script may evaluate on one rank with ``devices=1``, so that is overridden only once it calls ``fit``,
    unless it has also requested DDP.
    """
    ranks = TrainerSettings.read().group_world_size or 1
    local_ranks = int(os.getenv("LOCAL_WORLD_SIZE", "1"))
    devices = str(arguments.get("devices", "auto"))
    strategy = arguments.get("strategy", "auto")
    kind = strategy if isinstance(strategy, str) else type(strategy).__name__
    is_ddp = kind == "DDPStrategy" or kind.startswith("ddp")
    is_single = kind == "SingleDeviceStrategy"
    if ranks == 1 or ranks % local_ranks or dist.is_initialized():  # the script has arranged its ranks itself
        return {}
    # Any other choice of devices or strategy is deliberate, and is left to the script.
    if devices not in ("auto", "-1", "1", str(local_ranks)) or not (is_ddp or is_single or kind == "auto"):
        return {}
    if not (is_fitting or is_ddp) and (devices == "1" or is_single):
        return {}
    requested = int(devices) if devices.isdecimal() else _automatic_devices(arguments)
    if requested * arguments.get("num_nodes", 1) == ranks and not is_single:
        return {}
    _log.warning(
        "Lightning's Trainer was not set up for the %d ranks of this job, and now uses DDP on them", ranks
    )
    replaced = {"devices": local_ranks, "num_nodes": ranks // local_ranks}
    return replaced if is_ddp else replaced | {"strategy": "ddp"}


def _automatic_devices(arguments: Mapping[str, Any]) -> int:
    accelerator = arguments.get("accelerator", "auto")
    if not isinstance(accelerator, str):
        return int(accelerator.auto_device_count())
    return 1 if accelerator == "cpu" else max(1, torch.accelerator.device_count())
