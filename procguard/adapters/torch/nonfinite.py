"""Keeps NaN and infinite gradients out of the average, according to ``Manager.on_nonfinite``.

Buckets are normally sent during the backward pass, before all gradients are known. A replica that then finds
a non-finite value fails the step before it sends the last bucket. The next attempt is deferred: buckets
wait until the backward pass ends, so that the replica can send zeros instead, on all of its ranks. A small
collective ahead of the buckets tells the other replicas how much of the batch remains.
"""

from __future__ import annotations

import logging
import os
from typing import Any

import torch
import torch.distributed as dist

from procguard.adapters.torch.loop import loop_of, share_of
from procguard.adapters.torch.rank_values import all_gather_values

OVERFLOWS_MAX = 5
"""Consecutive ``GradScaler`` overflows, each while another replica had none, that count as a fault. The scale
has been halved as often by then."""

_log = logging.getLogger(__name__)


class FiniteCheck:
    """Checks the gradients of one model in each reduction.

    Args:
        spans_replica: all ranks of the replica end their backward passes together, so they can agree to
            exclude it. Otherwise, as with pipeline stages, non-finite gradients always fail the step.
    """

    def __init__(self, manager: Any, *, spans_replica: bool) -> None:
        self._manager = manager
        self.excludes = manager.on_nonfinite == "exclude"
        ranks = dist.get_world_size() if dist.is_initialized() else int(os.environ.get("WORLD_SIZE") or 1)
        self._can_defer = self.excludes and (spans_replica or ranks == 1)
        self.defers = False
        """Whether this reduction waits for the end of the backward pass. The same on all ranks."""
        self._step = -1
        self._sums: list[torch.Tensor] = []
        self._is_excluded = False
        self._was_finite: bool | None = None
        """The result for the previous reduction, or None if this replica had no samples in it."""
        self._overflows = 0
        self._summary: torch.Tensor | None = None
        self._follows_overflow = False

    def begin(self) -> None:
        """Start a reduction."""
        step = self._manager.current_step()
        self.defers = self._can_defer and (step == self._step or self._is_excluded)
        self._step, self._sums, self._is_excluded, self._summary = step, [], False, None

    def add(self, gradients: torch.Tensor) -> None:
        """Include gradients in the check. A sum is non-finite if any element is, and takes only one pass."""
        is_narrow = gradients.dtype == torch.float16
        self._sums.append(gradients.sum(dtype=torch.float32 if is_narrow else None))

    def summary(self) -> torch.Tensor:
        """Return the operand of the collective that precedes the buckets."""
        portion = 0.0 if self._is_excluded else share_of(self._manager).portion
        values = [portion, float(self._is_excluded), float(self._was_finite is True)]
        self._summary = torch.tensor(values, dtype=torch.float64, device=loop_of(self._manager).device)
        return self._summary

    def judge(self, contributes: bool) -> bool:
        """Once all gradients were added, return whether to send zeros instead. May fail the step."""
        manager = self._manager
        is_finite = not (contributes and self._sums) or bool(torch.stack(self._sums).isfinite().all())
        self._follows_overflow = self._was_finite is False and not is_finite
        self._was_finite = is_finite if contributes else None
        if is_finite:
            self._overflows = 0
        is_faulty = not is_finite and (not loop_of(manager).has_scaler or self._overflows >= OVERFLOWS_MAX)
        if self.defers and dist.is_initialized() and dist.get_world_size() > 1:
            is_faulty = any(all_gather_values(is_faulty))  # offloaded gradients may not suit the backend
        self._is_excluded = is_faulty and self.defers and not share_of(manager).is_required
        if not is_faulty or manager.errored() is not None:
            return self._is_excluded
        if not self.excludes:
            _log.warning("%s; on_nonfinite='exclude' would keep them out of the average", self._problem())
            return False
        manager.report_nonfinite()
        if self._is_excluded:
            _log.warning("%s; they are excluded from the average", self._problem())
        else:
            manager.report_error(FloatingPointError(self._problem()))
        return self._is_excluded

    def correction(self) -> float:
        """After the reduction, return the factor that makes up for excluded replicas."""
        if self._summary is None or self._manager.errored() is not None:
            return 1.0
        included, excluded, finite_before = self._summary.tolist()
        self._overflows = self._overflows + 1 if self._follows_overflow and finite_before else 0
        if excluded and not included:
            self._manager.report_error(
                FloatingPointError(f"all replicas have non-finite gradients in step {self._step}")
            )
        return 1 / included if excluded and included else 1.0

    def _problem(self) -> str:
        return f"Replica {self._manager.replica_id()} has non-finite gradients in step {self._step}"
