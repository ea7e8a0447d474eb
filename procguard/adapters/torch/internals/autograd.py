"""The private API of the autograd engine: the running backward pass, and what a graph has recorded."""

from __future__ import annotations

import torch

current_backward = torch._C._current_graph_task_id
"""Returns the ID of the innermost running backward pass, or -1."""
current_autograd_node = torch._C._current_autograd_node
queue_backward_callback = torch.autograd.Variable._execution_engine.queue_callback


def is_saved_for_backward(parameter: torch.Tensor) -> bool:
    """Return whether a graph may have saved ``parameter``, besides Python and its gradient accumulator."""
    return bool(parameter._use_count() > 2)


def autograd_nodes_created() -> int:
    """Return a counter that each differentiable operation on this thread increments."""
    return int(torch.autograd._get_sequence_nr())
