"""Warns if all replicas train on identical batches, as when a script shards its data by ``RANK`` alone.

``prepare()`` adds this check if it does not divide the data itself. ``PreparedModel`` records the inputs and
gradients, and ``PreparedStep`` calls ``compare``.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Any

import torch

from procguard.adapters.torch import internals
from procguard.adapters.torch.replicas.loop.state import loop_of
from procguard.arrays.dtensors import local
from procguard.containment.parts import WARNINGS

_log = logging.getLogger(__name__)


class DuplicateData:
    """Compares fingerprints of the model's inputs and local gradients in steps 1, 2, 4, 8 and so on.

    It takes both, because dropout changes the gradients, and a loop can bypass the wrapper that sees inputs.
    """

    def __init__(self, manager: Any) -> None:
        self._manager = manager
        self._step = 0
        self._inputs: list[torch.Tensor] = []
        self._gradients: list[torch.Tensor] = []
        self._has_warned = False

    @WARNINGS.function()
    def record_inputs(self, inputs: Any) -> None:
        if self._is_check_step():
            self._inputs += [_fingerprint(leaf) for leaf in internals.tree_leaves(inputs) if _is_dense(leaf)]

    @WARNINGS.function(otherwise=False)
    def record_gradient(self, gradient: torch.Tensor | None) -> bool:
        """Record a local gradient, before it is averaged. Returns whether this step needs the others too."""
        is_due = self._is_check_step()
        if is_due and _is_dense(gradient):
            self._gradients.append(_fingerprint(gradient))
        return is_due

    def compare(self) -> None:
        """Compare the fingerprints across replicas. This is a collective; call it before every commit."""
        manager = self._manager
        if not self._is_check_step() or manager.errored() is not None or manager.num_participants() < 2:
            return
        own = [_total(self._inputs), _total(self._gradients)]
        # The maximum of the negated values gives the minimum, so one all-reduce shows whether all are equal.
        extremes = torch.tensor(
            [own, [-value for value in own]], dtype=torch.float64, device=loop_of(manager).device
        )
        manager.allreduce(extremes, "max").wait()
        # A fingerprint of 0 means that nothing was recorded, which proves nothing.
        is_same = any(high and high == -low for high, low in extremes.T.tolist())
        # A joining replica *rehearses* a step on its own, and so compares only with itself.
        if is_same and not self._has_warned and manager.errored() is None and not manager.is_rehearsing():
            self._has_warned = True
            _log.warning(
                "All replicas trained on identical batches in step %d, so they add no data. RANK counts only "
                "within a replica: seed and divide your data by procguard.adapters.torch.job_rank(), or pass "
                "a DataLoader to prepare()",
                manager.current_step(),
            )

    def _is_check_step(self) -> bool:
        manager = self._manager
        if not manager.is_in_step() or manager.current_step().bit_count() != 1:
            return False
        if self._step != manager.steps_begun():
            self._step = manager.steps_begun()
            self._inputs = []
            self._gradients = []
        return True


def _is_dense(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.layout is torch.strided and not value.is_nested


def _fingerprint(tensor: Any) -> torch.Tensor:
    """Return a position-weighted sum of a strided sample. A plain sum would ignore permutations."""
    values = local(tensor).detach().flatten()
    values = values[:: 1 + len(values) // 65521]
    values = (values.real if values.is_complex() else values).double()
    return (values * torch.arange(1, len(values) + 1, device=values.device).double().sqrt()).sum()


@WARNINGS.function(otherwise=0.0)
def _total(fingerprints: Iterable[torch.Tensor]) -> float:
    return sum(float(fingerprint.nan_to_num(0.0, 0.0, 0.0)) for fingerprint in fingerprints)
