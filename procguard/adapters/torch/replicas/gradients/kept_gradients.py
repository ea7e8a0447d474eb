"""Lets ``global_batch_size`` accumulate in Accelerate scripts that call ``zero_grad()`` after every batch.

The script does not know that a step has several batches. ProcGuard's ``Accelerator.backward`` therefore keeps
the gradients after each batch but the last, and restores them before the next backward pass.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch

from procguard.adapters.torch import internals
from procguard.errors import UsageError


class KeptGradients:
    """Keeps references to the gradients of ``parameters``, so that they survive ``zero_grad()``."""

    def __init__(self, parameters: Iterable[torch.Tensor] = ()) -> None:
        self._kept = [
            (parameter, parameter.grad, internals.version_of(parameter.grad))
            for parameter in parameters
            if parameter.grad is not None
        ]

    def restore(self) -> None:
        """Restore the gradients that the loop set to None. Raises if it zeroed them in place instead."""
        for parameter, gradient, version in self._kept:
            # A reference is not a copy, so zeroing in place has destroyed the earlier batches' gradients.
            if internals.version_of(gradient) != version and not gradient.any():
                raise UsageError(
                    "the gradients were zeroed between the batches of one step, which global_batch_size "
                    "accumulates; clear them with optimizer.zero_grad()"
                )
            if parameter.grad is None:
                parameter.grad = gradient
