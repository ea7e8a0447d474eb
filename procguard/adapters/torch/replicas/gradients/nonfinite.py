"""Keeps NaN and infinite gradients out of the cross-replica average, for ``on_nonfinite="exclude"``.

Gradient buckets are normally all-reduced during the backward pass, so a non-finite value may be found too
late to hold it back. Recovery therefore takes two attempts:

1. The affected replica reports an error, so all replicas discard the step and retry it. By default, that
   waits until the commit, and happens only if the script has neither repaired nor dropped the gradients.
2. In the retry, the all-reduce is deferred until the backward pass ends. If the replica's gradients are
   non-finite again, it is *excluded*: all its ranks send zeros instead.

An excluded replica sets a flag, an extra element in the last bucket. All replicas then rescale the averaged
gradients to make up for the missing samples.

In each backward pass, ``Reduction`` calls ``begin``, ``add``, ``results`` and ``on_read``. It sends ``flags``
with the last bucket, and passes their sums to ``rescale_factor``. To *repair* is to make the gradients finite
before the update, for example with ``nan_to_num_``.

An *overflow* is a pass with non-finite gradients, which is routine under a ``GradScaler``.
``loop.script_may_repair`` is true unless the user has set ``on_nonfinite`` explicitly.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping, Sequence
from math import inf, isfinite
from typing import Any, overload

import torch
import torch.distributed as dist

from procguard.adapters.torch.groups.rank_values import all_gather_values
from procguard.adapters.torch.replicas.gradients.norms import GradientNorms, Summarizer, overflow_limit
from procguard.adapters.torch.replicas.loop.state import contribution_of, loop_of
from procguard.arrays.dtensors import local
from procguard.client.console import recovery_level
from procguard.errors import CollectiveError

OVERFLOWS_MAX = 5
"""Consecutive overflows or repairs that make a replica faulty. Steps where all have one do not count."""
EXCLUDED = 0
NEEDS_REPAIR = 1
LAST_CHECK_FINITE = 2
"""Indices of the flags in the last bucket. The all-reduce sums each flag over the replicas.

- Index ``EXCLUDED``: this replica sent zeros instead of its gradients.
- Index ``NEEDS_REPAIR``: this replica sent non-finite gradients, which the script may yet repair.
- Index ``LAST_CHECK_FINITE + r``: rank ``r`` of this replica had finite gradients when they were last
  checked. A sum of zero means that no replica had finite gradients on rank ``r``.
"""

_log = logging.getLogger(__name__)


class FiniteCheck:
    """Checks one model's gradients in each step.

    Ranks that do not finish together, such as pipeline stages, cannot agree on an exclusion. The step fails.
    """

    def __init__(self, manager: Any, norms: GradientNorms, *, ranks_finish_together: bool) -> None:
        self._manager = manager
        self.norms = norms
        self.takes_norms = False
        self.exclusion_enabled = manager.on_nonfinite == "exclude"
        ranks = dist.get_world_size() if dist.is_initialized() else int(os.environ.get("WORLD_SIZE") or 1)
        self._can_defer = self.exclusion_enabled and (ranks_finish_together or ranks == 1)
        self.defers_allreduce = False
        """Identical on all ranks of the replica, because deferring runs an extra collective among them."""
        self.expects_exclusion = False
        """Whether some replica is likely to be excluded in this step, for example because it is a retry."""
        self._step = -2
        """The step of the last pass. Initially, no step looks like its retry or its successor."""
        self._summarizer = Summarizer()
        self._indices: list[int] = []
        self._summaries: list[torch.Tensor] = []
        self._norm_limit = inf
        self._is_excluded = False
        self._saw_exclusion = False
        self._was_finite: bool | None = None
        """The result of the last check, or None if this replica had no samples in that step."""
        self._finite_before = False
        """Whether ``_was_finite`` was True when this pass began."""
        self._overflows = 0
        self._follows_overflow = False
        """Whether the last two checks have both found non-finite gradients."""
        self._may_repair = False
        self._has_missed_repair = False
        """Whether the script has had its chance: it left this step unrepaired, or the last pass was
        excluded.
        """
        self._unrepaired_step = -1
        self._sent_nonfinite_in = -1
        self._received_nonfinite_in = -1
        """This and ``_sent_nonfinite_in`` identify an attempt, as ``manager.steps_begun()``."""

    def begin(self) -> None:
        """Start a backward pass, and decide whether its all-reduce has to wait for the check."""
        manager = self._manager
        loop = loop_of(self._manager)
        step = manager.current_step()
        # Without a barrier, the peers could commit before this replica rejects the gradients.
        can_wait = loop.script_may_repair and (manager.confirms_steps or not manager.has_peers)
        # ``rejected_step`` is a step that the outlier check has discarded for its huge gradients.
        self._has_missed_repair = step in (self._unrepaired_step, loop.rejected_step) or self._is_excluded
        self._may_repair = can_wait and not (self._has_missed_repair or loop.has_scaler)
        # Deferring costs the overlap, so it is limited to a retry and to the pass after an exclusion.
        self.defers_allreduce = self._can_defer and (step == self._step or self._is_excluded)
        self.expects_exclusion = self.exclusion_enabled and (step != self._step + 1 or self._saw_exclusion)
        self._finite_before = self._was_finite is True
        self._step = step
        self._indices = []
        self._summaries = []
        self._is_excluded = False
        # A recorder exists if the outlier check or audits are on. They need norms, while a sum reveals a NaN.
        self.takes_norms = loop.recorder is not None

    def add(self, indices: Sequence[int], gradients: Sequence[torch.Tensor]) -> None:
        """Keep one number for each of these parameters' gradients. A NaN or infinity propagates to it."""
        if gradients:
            self._norm_limit = overflow_limit(gradients[0].dtype)
        with torch.no_grad():
            for order, piece in self._summarizer.summarize(indices, gradients, as_norms=self.takes_norms):
                self._indices += order
                self._summaries.append(piece)

    def results(self, parameters: int, *, contributes: bool) -> dict[str, torch.Tensor]:
        """End the pass. Return the tensors for ``on_read``, or nothing if this replica has no samples."""
        if not contributes:
            return {}
        if not self._summaries:
            return {"summaries": torch.empty(0, device=loop_of(self._manager).device)}
        summaries = torch.cat(self._summaries)
        if self.takes_norms:
            self.norms.add(self._indices, summaries, parameters)
        return {"summaries": summaries}

    def on_read(self, values: Mapping[Any, Sequence[float]]) -> bool:
        """Apply ``decide_exclusion`` to a host copy of the ``results``."""
        summaries = values.get("summaries")
        if summaries and self.takes_norms:
            self.norms.on_read(summaries)
        return self.decide_exclusion(None if summaries is None else self._are_usable(summaries))

    def _are_usable(self, summaries: Sequence[float]) -> bool:
        """Return whether the gradients behind these summaries count as finite.

        An overflowing norm counts as non-finite too, unless the script may still clip or repair it.
        """
        loop = loop_of(self._manager)
        may_clip = loop.script_may_repair and not self._has_missed_repair
        if not self.takes_norms or may_clip or loop.has_scaler:
            return isfinite(sum(summaries))
        return all(summary < self._norm_limit for summary in summaries)

    def decide_exclusion(self, are_finite: bool | None) -> bool:
        """Return whether this replica must send zeros. If it should but cannot, the step fails instead."""
        manager = self._manager
        is_finite = are_finite is not False
        self._follows_overflow = self._was_finite is False and not is_finite
        self._was_finite = are_finite
        if is_finite:
            self._overflows = 0
        # A scaler skips the update, and a repair makes it finite. Neither excuses a replica that keeps
        # overflowing while its peers do not.
        is_handled = (loop_of(manager).has_scaler or self._may_repair) and self._overflows < OVERFLOWS_MAX
        is_faulty = not (is_finite or is_handled)
        if self._may_repair and is_handled and not is_finite:
            self._sent_nonfinite_in = manager.steps_begun()
        if self.defers_allreduce and dist.is_initialized() and dist.get_world_size() > 1:
            is_faulty = any(all_gather_values(is_faulty))
        # With a fixed global batch, every replica's samples are required, so the step fails instead.
        self._is_excluded = is_faulty and self.defers_allreduce and not contribution_of(manager).is_required
        if not is_faulty or manager.errored() is not None:
            return self._is_excluded
        if not self.exclusion_enabled:
            _log.warning(
                "%s; on_nonfinite='exclude' would keep them out of the average", self._error_message()
            )
            return False
        manager.report_nonfinite()
        if self._is_excluded:
            is_repeat = self._follows_overflow and not loop_of(manager).has_scaler
            _log.log(
                recovery_level() if is_repeat else logging.WARNING,
                "%s; they are excluded from the average",
                self._error_message(),
            )
        else:
            manager.report_error(FloatingPointError(self._error_message()))
        return self._is_excluded

    @property
    def awaits_repair(self) -> bool:
        """Whether this attempt can commit only if the script repairs or drops its averaged gradients."""
        manager = self._manager
        is_nonfinite = manager.steps_begun() in (self._sent_nonfinite_in, self._received_nonfinite_in)
        return is_nonfinite and manager.errored() is None and not loop_of(manager).has_scaler

    def check_repair(self, parameters: Sequence[torch.Tensor]) -> None:
        """Fail the step if the update would be non-finite. With several optimizers, it has already begun."""
        manager = self._manager
        if not self.awaits_repair:
            return
        gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
        if all(local(tensor).isfinite().all() for tensor in (*gradients, *parameters)):
            return
        self._unrepaired_step = self._step
        # Only the sender reports a fault. A ``CollectiveError`` discards the step without blaming this
        # replica.
        if self._sent_nonfinite_in == manager.steps_begun():
            manager.report_nonfinite()
            manager.report_error(FloatingPointError(self._error_message()))
        else:
            manager.report_error(CollectiveError("a peer's gradients are non-finite", manager.quorum_id()))

    @overload
    def flags(self, rank: int) -> list[int]: ...

    @overload
    def flags(self, rank: int, *, is_checked: bool) -> dict[int, Any]: ...

    def flags(self, rank: int, *, is_checked: bool | None = None) -> dict[int, Any] | list[int]:
        """Return the flags that this rank sets. Their sums are only tested for zero, so any dtype is safe.

        Args:
            is_checked: whether the host has read this pass's results. Without it, the result is only the
                indices of the flags, as in release f66c57f3.
        """
        if is_checked is None:
            return list(self.flags(rank, is_checked=True))
        # Unless the all-reduce is deferred, a GPU's result for this pass may be unread, so send the last one.
        finite_before = self._was_finite is True if self.defers_allreduce else self._finite_before
        flags: dict[int, Any] = {EXCLUDED: self._is_excluded, LAST_CHECK_FINITE + rank: finite_before}
        flags[NEEDS_REPAIR] = self._sent_nonfinite_in == self._manager.steps_begun()
        flags = {index: 1.0 for index, is_set in flags.items() if is_set}
        if self._may_repair and self._summaries and not is_checked:
            flags[NEEDS_REPAIR] = (torch.cat(self._summaries) * 0).sum()  # 0 or NaN, without a host sync
        return flags

    def rescale_factor(self, flags: Sequence[float], rank: int, *, gradients_in_use: bool) -> float:
        """Return the factor that makes up for excluded replicas, given the all-reduced ``flags``.

        If the training loop already has the gradients, it is too late to rescale them, and the step fails.
        """
        manager = self._manager
        self._saw_exclusion = bool(flags[EXCLUDED])
        if flags[NEEDS_REPAIR]:
            self._received_nonfinite_in = manager.steps_begun()
        # Count an overflow only if a peer had none. If all replicas overflow, this one is not at fault.
        if self._follows_overflow and flags[LAST_CHECK_FINITE + rank]:
            self._overflows += 1
        else:
            self._overflows = 0
        if not self._saw_exclusion:
            return 1.0
        if gradients_in_use:
            reason = "another replica's gradients were excluded unexpectedly"
            manager.report_error(CollectiveError(reason, manager.quorum_id()))
            return 1.0
        # The gradients were weighted as if all replicas contributed, so divide by the fraction that did.
        loss_fraction = 0.0 if self._is_excluded else contribution_of(manager).loss_fraction
        total = torch.full((1,), loss_fraction, dtype=torch.float64, device=loop_of(manager).device)
        manager.allreduce(total, "sum").wait()
        included: float = total.item()
        if not included:
            self.on_all_excluded()
        return 1 / included if included else 1.0

    def on_all_excluded(self) -> None:
        if self._manager.errored() is None:
            self._manager.report_error(
                FloatingPointError(f"all replicas have non-finite gradients in step {self._step}")
            )

    def _error_message(self) -> str:
        return f"Replica {self._manager.replica_id()} has non-finite gradients in step {self._step}"
