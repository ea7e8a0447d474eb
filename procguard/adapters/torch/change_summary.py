"""Detects that an arbitrary value has changed, cheaply enough to do so in every step."""

from __future__ import annotations

from collections.abc import Container
from itertools import islice
from typing import Any

import torch
from torch import nn

SAMPLED_ITEMS = 4
SAMPLED_DEPTH = 3


def summarize(value: Any, ignored: Container[int], depth: int = SAMPLED_DEPTH) -> Any:
    """Return a value to compare with a later summary.

    Only a few items of each container are included, and the contents of tensors are not read.

    Args:
        ignored: the ``id`` of each tensor whose changes do not count.
    """
    if isinstance(value, (bool, int, float, str)):
        return repr(value)  # NaN does not equal itself
    if isinstance(value, torch.Tensor):
        return None if id(value) in ignored else (id(value), None if value.is_inference() else value._version)
    if isinstance(value, nn.Module):
        value = list(islice(value.parameters(), SAMPLED_ITEMS))
    if not (depth and isinstance(value, (dict, list, tuple, set))):
        return type(value)
    items = islice(value.values() if isinstance(value, dict) else value, SAMPLED_ITEMS)
    return len(value), [summarize(each, ignored, depth - 1) for each in items]
