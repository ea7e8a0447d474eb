"""Keeps NaN and infinite gradients out of the average, according to ``Manager.on_nonfinite``.

Buckets are normally sent during the backward pass, before all gradients are known. A replica that finds a
non-finite value therefore fails the step. It does so before it sends the last bucket or, on a GPU, before it
enters the barrier that precedes the commit.

When the step is retried, the reduction is deferred: no bucket is sent until the backward pass ends. All ranks
of the affected replica can then send zeros instead of their gradients. A flag in the last bucket reports that
a replica sent zeros. If the flag is set, an extra collective computes the fraction of the global batch that
the remaining replicas hold. The reduced gradients are divided by that fraction.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist

from procguard.adapters.torch.loop import loop_of, share_of
from procguard.adapters.torch.rank_values import all_gather_values
from procguard.errors import CollectiveError

OVERFLOWS_MAX = 5
"""The number of consecutive ``GradScaler`` overflows after which a replica counts as faulty.

An overflow counts only if another replica had finite gradients in the same step. Each overflow halves the
loss scale.
"""
EXCLUDED, FINITE_BEFORE = 0, 1
"""Indices of the flags in the last bucket.

A rank sets the flag at ``EXCLUDED`` if its replica sends zeros. It sets the flag at ``FINITE_BEFORE + rank``
if its gradients were finite in its last completed check. ``rank`` is the rank within the replica.
"""

_log = logging.getLogger(__name__)


class FiniteCheck:
    """Checks the gradients of one model in each reduction.

    Args:
        spans_replica: whether all ranks of the replica end their backward passes together. If so, they can
            agree to exclude the replica's gradients. Otherwise, as with pipeline stages, non-finite gradients
            always fail the step.
    """

    def __init__(self, manager: Any, *, spans_replica: bool) -> None:
        self._manager = manager
        self.excludes = manager.on_nonfinite == "exclude"
        ranks = dist.get_world_size() if dist.is_initialized() else int(os.environ.get("WORLD_SIZE") or 1)
        self._can_defer = self.excludes and (spans_replica or ranks == 1)
        self.defers = False
        """Whether this reduction waits for the end of the backward pass. The same on all ranks."""
        self.expects_exclusion = False
        """Whether any replica may send zeros in this reduction, as far as this replica can predict."""
        self._step = -2
        self._sums: list[torch.Tensor] = []
        self._is_excluded = self._saw_exclusion = False
        self._was_finite: bool | None = None
        """Whether the last checked gradients were finite, or None if this replica had no samples then."""
        self._finite_before = False
        self._overflows = 0
        self._follows_overflow = False

    def begin(self) -> None:
        """Start a reduction."""
        step = self._manager.current_step()
        self.defers = self._can_defer and (step == self._step or self._is_excluded)
        self.expects_exclusion = self.excludes and (step != self._step + 1 or self._saw_exclusion)
        self._finite_before = self._was_finite is True
        self._step, self._sums, self._is_excluded = step, [], False

    def add(self, gradients: torch.Tensor) -> None:
        """Include gradients in the check.

        Only their sum is checked. It takes one pass to compute, and is non-finite if any element is
        non-finite.
        """
        is_narrow = gradients.dtype == torch.float16
        self._sums.append(gradients.sum(dtype=torch.float32 if is_narrow else None))

    def are_finite(self, contributes: bool) -> torch.Tensor | None:
        """Return whether all gradients are finite, as a tensor.

        Return None if ``contributes`` is False, which means that this replica has no samples in this step.
        """
        if not contributes:
            return None
        return torch.stack(self._sums).isfinite().all() if self._sums else torch.tensor(True, device="cpu")

    def judge(self, are_finite: bool | None) -> bool:
        """Return whether this replica must send zeros instead of its gradients. May fail the step."""
        manager, is_finite = self._manager, are_finite is not False
        self._follows_overflow = self._was_finite is False and not is_finite
        self._was_finite = are_finite
        if is_finite:
            self._overflows = 0
        is_faulty = not is_finite and (not loop_of(manager).has_scaler or self._overflows >= OVERFLOWS_MAX)
        if self.defers and dist.is_initialized() and dist.get_world_size() > 1:
            is_faulty = any(all_gather_values(is_faulty))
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

    def flags(self, rank: int) -> list[int]:
        """Return the indices of the flags that this rank sets.

        A summed flag is only compared with zero, so rounding in the bucket's dtype does not matter.
        """
        finite_before = self._was_finite is True if self.defers else self._finite_before
        return [EXCLUDED] * self._is_excluded + [FINITE_BEFORE + rank] * finite_before

    def correction(self, flags: Sequence[float], rank: int, *, is_late: bool) -> float:
        """Given the summed flags, return the factor that makes up for excluded replicas.

        Args:
            is_late: the training loop has already used the gradients, so an exclusion fails the step.
        """
        manager, self._saw_exclusion = self._manager, bool(flags[EXCLUDED])
        self._overflows = self._overflows + 1 if self._follows_overflow and flags[FINITE_BEFORE + rank] else 0
        if not self._saw_exclusion:
            return 1.0
        if is_late:
            reason = "another replica's gradients were excluded unexpectedly"
            manager.report_error(CollectiveError(reason, manager.quorum_id()))
            return 1.0
        portion = 0.0 if self._is_excluded else share_of(manager).portion
        total = torch.full((1,), portion, dtype=torch.float64, device=loop_of(manager).device)
        manager.allreduce(total, "sum").wait()
        included: float = total.item()
        if not included and manager.errored() is None:
            manager.report_error(
                FloatingPointError(f"all replicas have non-finite gradients in step {self._step}")
            )
        return 1 / included if included else 1.0

    def _problem(self) -> str:
        return f"Replica {self._manager.replica_id()} has non-finite gradients in step {self._step}"
