"""Makes a step's gradient independent of how its micro-batches are divided among the live replicas.

``Trainer`` leaves it to the model to divide by ``num_items_in_batch``, and many models and subclasses ignore
that argument. So a replica's share cannot be expressed in it, and has to scale the loss itself.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from procguard.adapters.patching import replaced


@contextmanager
def scaled_loss(accelerator: Any, factor: float, replicas: int) -> Iterator[None]:
    """Multiply each loss by ``factor``, and let ``num_processes`` count the ranks of ``replicas`` replicas.

    Accelerate's collectives take their size from ``PartialState``, which does not change.
    """
    backward = accelerator.backward
    state = accelerator.state
    with (
        replaced(vars(accelerator), {"backward": lambda loss, **options: backward(loss * factor, **options)}),
        replaced(vars(state), {"num_processes": state.num_processes * replicas}),
    ):
        yield
