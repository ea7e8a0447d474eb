"""Cheap, approximate change detection for arbitrary Python values, fast enough to run in every step.

``transformers.callback_state`` uses it to warn of callback attributes that a restart would lose.
"""

from __future__ import annotations

from collections.abc import Container
from itertools import islice
from typing import Any

import torch
from torch import nn

from procguard.adapters.torch import internals

SAMPLED_ITEMS = 4
SAMPLED_DEPTH = 3


def summarize(value: Any, ignored: Container[int], depth: int = SAMPLED_DEPTH) -> Any:
    """Return a fingerprint of ``value``, to compare with a later one.

    Only the first few items of each container are inspected, and tensor data is never read.

    Args:
        ignored: the ``id()`` of each tensor to leave out.
    """
    if isinstance(value, (bool, int, float, str)):
        return repr(value)  # compare as text, because NaN != NaN
    if isinstance(value, torch.Tensor):
        if id(value) in ignored:
            return None
        version = None if value.is_inference() else internals.version_of(value)
        return id(value), version
    if isinstance(value, nn.Module):
        value = list(islice(value.parameters(), SAMPLED_ITEMS))
    if not (depth and isinstance(value, (dict, list, tuple, set))):
        return type(value)
    items = islice(value.values() if isinstance(value, dict) else value, SAMPLED_ITEMS)
    return len(value), [summarize(item, ignored, depth - 1) for item in items]
