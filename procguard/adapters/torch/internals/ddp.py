"""The private API of ``DistributedDataParallel`` and of its reducer.

The reducer averages gradients in buckets. Early in training, it sorts the parameters into those buckets in
the order in which their gradients arrived. ``state.ddp`` uses this module to restore that order.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import nn


def has_reducer(ddp: Any) -> bool:
    """Return whether DDP uses its C++ reducer. A compiled model may reduce in Python instead."""
    return hasattr(ddp, "reducer") and not getattr(ddp, "_use_python_reducer", False)


def hook_states(ddp: Any) -> list[Any]:
    return [state for _, state in getattr(ddp, "_comm_hooks", ())]


def has_trained(ddp: Any) -> bool:
    """Return whether DDP has sorted its buckets, or has recorded a static graph."""
    return bool(ddp._has_rebuilt_buckets or getattr(ddp, "_static_graph_delay_allreduce_enqueued", False))


def sort_buckets(ddp: Any) -> bool:
    """Do what the next forward pass would, and return whether the buckets have their final order."""
    ddp._has_rebuilt_buckets |= ddp.reducer._rebuild_buckets()
    return bool(ddp._has_rebuilt_buckets)


def bucket_order(ddp: Any) -> list[nn.Parameter]:
    return [
        parameter
        for bucket in ddp.reducer._get_zeros_like_grad_buckets()
        for parameter in bucket.parameters()
    ]


def rehearse_backward(ddp: Any, arrivals: Sequence[nn.Parameter]) -> None:
    """Show the reducer a backward pass in which zero gradients arrive in this order."""
    ddp.reducer.prepare_for_forward()
    ddp.reducer.prepare_for_backward([])
    for parameter in arrivals:
        (parameter.sum() * 0).backward()
    # With a static graph, the first pass only counts each parameter's gradients, and DDP's forward pass
    # arranges the all-reduce that follows. There is no forward pass here, so run that directly.
    if ddp.static_graph and not ddp._static_graph_delay_allreduce_enqueued:
        ddp._static_graph_delay_allreduce_enqueued = True
        ddp.reducer._delay_all_reduce()
    for parameter in arrivals:
        parameter.grad = None
