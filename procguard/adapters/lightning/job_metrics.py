"""Averages training metrics across replicas, so that ``ModelCheckpoint`` picks the same files on each."""

from __future__ import annotations

import math
import re
from collections.abc import Collection
from typing import Any

import torch

from procguard.adapters.torch import TrainingManager

PROGRESS_KEYS = ("epoch", "step")


def average_metrics(
    manager: TrainingManager, callback: Any, metrics: dict[str, Any], already_identical: Collection[str]
) -> None:
    """Average, in place, the metrics that ``callback`` monitors or uses in file names.

    This is a collective: every replica that took part in the last step must call it.

    Args:
        already_identical: metrics to skip because every replica computes them from the same data.
    """
    used = {callback.monitor, *re.findall(r"\{(.*?)[:}]", callback.filename or "")}
    names = sorted(used - {None, *PROGRESS_KEYS, *already_identical})
    # A replica that is stopping skips the collective. It ends its epoch early, while its peers are still
    # training and would not join in.
    if not names or manager.should_stop():
        return
    own = [float(metrics.get(name, math.nan)) for name in names]
    is_present = [1.0 if name in metrics else 0.0 for name in names]
    rows = manager.gather_between_steps([*own, *is_present]) or []
    for index, name in enumerate(names):
        values = [row[index] for row in rows if row[len(names) + index]]
        if values and len(rows) > 1:
            metrics[name] = (
                torch.as_tensor(metrics.get(name, 0.0)).float().new_tensor(sum(values) / len(values))
            )
