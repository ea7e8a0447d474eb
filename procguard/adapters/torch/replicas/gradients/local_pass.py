"""Checks the gradients of a job with one process, which has nothing to average and needs no buckets.

The DDP wrapper calls ``finish`` after each backward pass, and ``sync_before_commit`` before the commit. On a
GPU, only the second call reads the results, so that the backward pass causes no host synchronization.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import sub

import torch

from procguard.adapters.torch import internals
from procguard.adapters.torch.replicas.gradients.nonfinite import FiniteCheck
from procguard.adapters.torch.replicas.gradients.readback import Readback
from procguard.adapters.torch.replicas.gradients.running_statistics import RunningStatistics
from procguard.adapters.torch.replicas.loop.state import contribution_of
from procguard.client.step.replica import Replica


class LocalPass:
    """Has the interface of ``Reduction``, which averages one backward pass in a job with peers."""

    is_non_participant = False
    """The only replica always takes part in the step."""

    def __init__(
        self,
        manager: Replica,
        parameters: Sequence[torch.Tensor],
        statistics: RunningStatistics,
        check: FiniteCheck | None,
    ) -> None:
        self._manager = manager
        self._parameters = parameters
        self._statistics = statistics
        self._check = check
        self.step = manager.steps_begun()
        self._readback: Readback | None = None
        self._indices: Sequence[int] = ()
        self._versions: list[int] = []

    def finish(self) -> None:
        """Start the check for non-finite gradients, and remember the gradients' versions."""
        check = self._check
        contributes = bool(contribution_of(self._manager).weight)
        if not contributes:  # the batch is a placeholder for one that was skipped
            for parameter in self._parameters:
                parameter.grad = None
        self._indices, gradients = self._gradients()
        self._versions = list(map(internals.version_of, gradients))
        if check is None:
            return
        check.begin()
        check.add(self._indices, gradients)
        # With ``on_nonfinite="exclude"``, a discarded step may have left NaN in the running statistics of
        # batch norm. Have the commit replace those with the last finite values.
        if check.exclusion_enabled:
            self._statistics.gather(scale=1.0, repair=True)
        if results := check.results(len(self._parameters), contributes=contributes):
            self._readback = Readback(results)
        if not self._parameters[0].is_cuda:
            self.sync_before_commit()

    def sync_before_commit(self) -> None:
        """Read the check's results, which may fail the step."""
        unread = self._readback
        self._readback = None
        if unread is None or self._check is None:
            return
        is_excluded = self._check.on_read(unread.values())
        if is_excluded:  # no other replica's gradients remain, so the step fails
            self._check.on_all_excluded()

    def may_be_outdated(self) -> bool:
        """Return whether only some gradients have changed since ``finish``. Clipping changes all of them."""
        indices, gradients = self._gradients()
        if indices != self._indices:
            return True
        versions = list(map(internals.version_of, gradients))
        # A change to only some gradients suggests another backward pass, which no hook has noticed.
        return versions != self._versions and len(set(map(sub, versions, self._versions))) > 1

    def _gradients(self) -> tuple[Sequence[int], list[torch.Tensor]]:
        gradients = [gradient for parameter in self._parameters if (gradient := parameter.grad) is not None]
        if len(gradients) == len(self._parameters):
            return range(len(gradients)), gradients
        indices = [index for index, parameter in enumerate(self._parameters) if parameter.grad is not None]
        return indices, gradients
