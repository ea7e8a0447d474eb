"""The private API of tensors and devices. Each ``*_all`` function takes a list of tensors."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import repeat
from operator import attrgetter
from typing import Any

import torch
from torch.utils import _pytree

tree_leaves = _pytree.tree_leaves
copy_all = torch._foreach_copy_
scale_all = torch._foreach_mul_
divide_all = torch._foreach_div_
zero_all = torch._foreach_zero_
norms_of_all = torch._foreach_norm
flatten_all = torch._utils._flatten_dense_tensors
version_of: Callable[[torch.Tensor], int] = attrgetter("_version")
"""Returns a counter that in-place operations on a tensor increment."""
base_of: Callable[[torch.Tensor], Any] = attrgetter("_base")
"""Returns the tensor of which a tensor is a view, or None."""


def stream_ids(device: torch.device) -> Iterator[int]:
    """Return an iterator whose next item identifies the current stream.

    It runs no Python code, because ``gradients.arrivals`` reads it for each gradient of a backward pass.
    """
    if device.type != "cuda":
        return repeat(-1)
    return map(torch._C._cuda_getCurrentRawStream, repeat(device.index))


def custom_device_type() -> str:
    """Return the name of the device type that an extension has registered, such as ``npu``."""
    return str(torch._C._get_privateuse1_backend_name())


def shard_and_spec(dtensor: Any) -> tuple[torch.Tensor, Any]:
    """Return a DTensor's local shard, and the description of its mesh and placements."""
    return dtensor._local_tensor, dtensor._spec
