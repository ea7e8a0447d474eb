"""Runs a callback at the end of the outermost backward pass. Reentrant checkpointing nests the passes."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from procguard.adapters.torch import internals

NO_BACKWARD = -1


def after_backward(callback: Callable[[], None]) -> None:
    """From inside a backward pass, run ``callback`` just before the user's ``backward()`` call returns."""
    # Queue twice, so that DDP's and FSDP's own callbacks, which write the gradients, run first.
    queue = internals.queue_backward_callback
    queue(partial(queue, partial(_run_or_defer, callback)))


def _run_or_defer(callback: Callable[[], None]) -> None:
    enclosing = internals.current_autograd_node()
    following = [node for node, _ in enclosing.next_functions if node is not None] if enclosing else []
    if not following:
        callback()
        return

    # A nested backward pass has ended, so defer the callback to the enclosing pass. Register the hook on the
    # next node, because autograd ignores hooks added to the currently running node.
    def requeue(gradients: Any) -> None:
        handle.remove()
        after_backward(callback)

    handle = following[0].register_prehook(requeue)
