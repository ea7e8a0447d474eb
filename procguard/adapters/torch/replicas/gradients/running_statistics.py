"""Averages batch norms' running statistics, so that replicas agree on decisions such as early stopping.

``Reduction`` calls ``gather`` with this rank's weight in the step, so that the sum over the job is the
average, and ``rescale`` if it has to correct those weights. The model changes only in ``apply``, because a
failed all-reduce leaves no valid average.
"""

from __future__ import annotations

import torch
from torch import nn

from procguard.adapters.torch import internals


class RunningStatistics:
    """The running means and variances of one model, as one flat tensor per step."""

    def __init__(self, module: nn.Module) -> None:
        self._norms = [
            submodule for submodule in module.modules() if isinstance(submodule, internals.NormBase)
        ]
        self._averages: torch.Tensor | None = None
        self._last_finite = self._flat()

    def gather(self, scale: float, *, repair: bool = False) -> torch.Tensor | None:
        """Return the flattened statistics times ``scale``, or None if the model has none.

        The caller must all-reduce the result in place. Layers in evaluation mode are included, so that the
        size is the same on all replicas. ``repair`` replaces non-finite values, which a failed step can leave
        behind, with the last finite ones.
        """
        if (values := self._flat()) is None:
            return None
        if repair and self._last_finite is not None and self._last_finite.shape == values.shape:
            values = values.where(values.isfinite(), self._last_finite.to(values))
            self._last_finite = values
        self._averages = values * scale
        return self._averages

    def rescale(self, factor: float) -> None:
        if self._averages is not None:
            self._averages.mul_(factor)

    def _flat(self) -> torch.Tensor | None:
        parts = [part for part, _ in self._parts()]
        return torch.cat(parts) if parts else None

    def apply(self) -> None:
        """Copy the averages into the layers that are in training mode. Call after the step has committed."""
        averages = self._averages
        self._averages = None
        if averages is None:
            return
        parts = self._parts()
        pairs = zip(parts, averages.split([part.numel() for part, _ in parts]), strict=True)
        copies = [(part, average) for (part, is_training), average in pairs if is_training]
        if copies:
            targets, sources = zip(*copies, strict=True)
            internals.copy_all(targets, sources)

    def _parts(self) -> list[tuple[torch.Tensor, bool]]:
        return [
            (part, norm.training)
            for norm in self._norms
            for part in map(internals.buffers_of(norm).get, ("running_mean", "running_var"))
            if part is not None
        ]
