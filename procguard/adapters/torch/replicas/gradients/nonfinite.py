"""Keeps NaN and infinite gradients out of the cross-replica average, for ``on_nonfinite="exclude"``.

Buckets are normally all-reduced during the backward pass, so a NaN may be found too late to hold it back.
Suppose that replica A of three computes NaN from step 70 on:

1. Step 70. The NaN reaches all replicas. The script could still *repair* the gradients, for example with
   ``nan_to_num_``. Before the commit, ``check_repair`` finds that it has not, so the step is discarded.
2. Step 70 again. A retry *defers* the all-reduce until the gradients are checked. A is *excluded*: all its
   ranks send zeros, and a flag in the last bucket. All replicas multiply the average by 3/2, and commit.
3. Step 71. A defers again, so its exclusion needs no retry. That ends once its gradients are finite.

A pass with non-finite gradients is called an *overflow*. What follows from one depends on the script::

    it has a GradScaler                        tolerated, because the scaler skips the update
    it has left on_nonfinite at its default    tolerated until the commit, as in 1
    it has set on_nonfinite, or missed its     a fault: the replica is excluded if the all-reduce is
    chance to repair                           deferred, and otherwise fails the step

In each backward pass, ``Reduction`` calls ``begin``, ``add``, ``results`` and ``on_read``. It sends ``flags``
with the last bucket, and passes their sums to ``rescale_factor``. The model wrapper in ``ddp`` calls
``check_repair``.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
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


@dataclass
class _Overflows:
    """This rank's run of overflows, as of the latest check."""

    last_was_finite: bool | None = None
    """None if this replica had no samples."""
    is_repeated: bool = False
    """Whether the last two checks have both found non-finite gradients."""
    count: int = 0
    """The consecutive repeated overflows during which some peer had finite gradients."""


@dataclass
class _Repair:
    """The script's chance to make its gradients finite between the backward pass and the commit."""

    is_allowed: bool = False
    """Whether the current pass leaves an overflow to the script."""
    was_missed: bool = False
    """Whether the script has left an earlier attempt unrepaired, or the previous pass was excluded."""
    failed_step: int = -1
    """The last step that ``check_repair`` has failed."""
    sent_in: int = -1
    received_in: int = -1
    """The last attempts (``manager.steps_begun()``) in which this rank sent, and received, an overflow."""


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
        self._loop = loop_of(manager)
        self._summarizer = Summarizer()
        self._overflows = _Overflows()
        self._repair = _Repair()
        self._saw_exclusion = False
        """Whether the latest flags that this rank has received show an excluded replica."""

        # The current pass. ``begin`` reads the previous pass's values before it replaces them.
        self._step = -2  # no step looks like the retry or the successor of this one
        self.defers_allreduce = False
        """Identical on all ranks of the replica, because deferring runs an extra collective among them."""
        self.expects_exclusion = False
        """Makes ``Reduction`` read the flags in time to rescale, although that costs a GPU sync."""
        self._finite_before = False
        """Whether the last check before this pass has found finite gradients."""
        self._indices: list[int] = []
        self._summaries: list[torch.Tensor] = []
        self._norm_limit = inf
        self._is_excluded = False

    def begin(self) -> None:
        """Start a backward pass, and decide whether its all-reduce has to wait for the check."""
        manager = self._manager
        loop = self._loop
        step = manager.current_step()
        is_retry = step == self._step
        is_next_step = step == self._step + 1
        was_excluded = self._is_excluded
        repair = self._repair
        # ``rejected_step`` is a step that the outlier check has discarded for its huge gradients.
        repair.was_missed = step in (repair.failed_step, loop.rejected_step) or was_excluded
        repair.is_allowed = (
            loop.script_may_repair
            # Without a barrier, the peers could commit before ``check_repair`` rejects the gradients.
            and (manager.confirms_steps or not manager.has_peers)
            and not (repair.was_missed or loop.has_scaler)
        )
        # Deferring costs the overlap of communication with the backward pass.
        self.defers_allreduce = self._can_defer and (is_retry or was_excluded)
        # A peer is excluded only while it defers, which it does in a retry or after an exclusion.
        self.expects_exclusion = self.exclusion_enabled and (not is_next_step or self._saw_exclusion)
        self._finite_before = self._overflows.last_was_finite is True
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
            return {"summaries": torch.empty(0, device=self._loop.device)}
        summaries = torch.cat(self._summaries)
        if self.takes_norms:
            self.norms.add(self._indices, summaries, parameters)
        return {"summaries": summaries}

    def on_read(self, values: Mapping[Any, Sequence[float]]) -> bool:
        """Judge a host copy of the ``results``, and return whether this replica is excluded."""
        summaries = values.get("summaries")
        if summaries and self.takes_norms:
            self.norms.on_read(summaries)
        return self.decide_exclusion(None if summaries is None else self._are_usable(summaries))

    def _are_usable(self, summaries: Sequence[float]) -> bool:
        """Return whether the gradients behind these summaries count as finite.

        An overflowing norm counts as non-finite too, unless the script may still clip or repair it.
        """
        loop = self._loop
        may_clip = loop.script_may_repair and not self._repair.was_missed
        if not self.takes_norms or may_clip or loop.has_scaler:
            return isfinite(sum(summaries))
        return all(summary < self._norm_limit for summary in summaries)

    def decide_exclusion(self, are_finite: bool | None) -> bool:
        """Return whether this replica must send zeros. If it should but cannot, the step fails instead.

        ``are_finite`` is None if this replica had no samples.
        """
        manager = self._manager
        is_faulty = self._judge_overflow(are_finite)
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
            is_repeat = self._overflows.is_repeated and not self._loop.has_scaler
            _log.log(
                recovery_level() if is_repeat else logging.WARNING,
                "%s; they are excluded from the average",
                self._error_message(),
            )
        else:
            manager.report_error(FloatingPointError(self._error_message()))
        return self._is_excluded

    def _judge_overflow(self, are_finite: bool | None) -> bool:
        """Record the check's result, and return whether it is a fault of this rank."""
        overflows = self._overflows
        has_overflowed = are_finite is False
        overflows.is_repeated = has_overflowed and overflows.last_was_finite is False
        overflows.last_was_finite = are_finite
        if not has_overflowed:
            overflows.count = 0
            return False
        # Neither a repair nor a scaler excuses a replica that keeps overflowing while its peers do not.
        if overflows.count >= OVERFLOWS_MAX:
            return True
        if self._repair.is_allowed:
            self._repair.sent_in = self._manager.steps_begun()
            return False
        return not self._loop.has_scaler

    @overload
    def flags(self, rank: int) -> list[int]: ...

    @overload
    def flags(self, rank: int, *, is_checked: bool) -> dict[int, Any]: ...

    def flags(self, rank: int, *, is_checked: bool | None = None) -> dict[int, Any] | list[int]:
        """Return the flags that this rank sets. Their sums are only tested for zero, so any dtype is safe.

        Args:
            is_checked: whether the host has read this pass's results. ``Reduction`` always passes it.
        """
        if is_checked is None:  # callers written for an older release expect only the indices
            return list(self.flags(rank, is_checked=True))
        # Unless the all-reduce is deferred, a GPU's result for this pass may be unread, so send the last one.
        finite_before = (
            self._overflows.last_was_finite is True if self.defers_allreduce else self._finite_before
        )
        flags: dict[int, Any] = {EXCLUDED: self._is_excluded, LAST_CHECK_FINITE + rank: finite_before}
        flags[NEEDS_REPAIR] = self._repair.sent_in == self._manager.steps_begun()
        flags = {index: 1.0 for index, is_set in flags.items() if is_set}
        if self._repair.is_allowed and self._summaries and not is_checked:
            flags[NEEDS_REPAIR] = (torch.cat(self._summaries) * 0).sum()  # 0 or NaN, without a host sync
        return flags

    def rescale_factor(self, flags: Sequence[float], rank: int, *, gradients_in_use: bool) -> float:
        """Record the all-reduced ``flags``, and return the factor that makes up for excluded replicas.

        After an exclusion, this is a collective. If the training loop already has the gradients, it is too
        late to rescale them, and the step fails.
        """
        manager = self._manager
        self._saw_exclusion = bool(flags[EXCLUDED])
        if flags[NEEDS_REPAIR]:
            self._repair.received_in = manager.steps_begun()
        # Count an overflow only if a peer had none. If all replicas overflow, this one is not at fault.
        if self._overflows.is_repeated and flags[LAST_CHECK_FINITE + rank]:
            self._overflows.count += 1
        else:
            self._overflows.count = 0
        if not self._saw_exclusion:
            return 1.0
        if gradients_in_use:
            reason = "another replica's gradients were excluded unexpectedly"
            manager.report_error(CollectiveError(reason, manager.quorum_id()))
            return 1.0
        # The gradients were weighted as if all replicas contributed, so divide by the fraction that did.
        loss_fraction = 0.0 if self._is_excluded else contribution_of(manager).loss_fraction
        total = torch.full((1,), loss_fraction, dtype=torch.float64, device=self._loop.device)
        manager.allreduce(total, "sum").wait()
        included: float = total.item()
        if not included:
            self.on_all_excluded()
        return 1 / included if included else 1.0

    @property
    def awaits_repair(self) -> bool:
        """Whether this attempt can commit only if the script repairs or drops its averaged gradients."""
        manager = self._manager
        is_nonfinite = manager.steps_begun() in (self._repair.sent_in, self._repair.received_in)
        return is_nonfinite and manager.errored() is None and not self._loop.has_scaler

    def check_repair(self, parameters: Sequence[torch.Tensor]) -> None:
        """Before the commit, fail the step if the script has not repaired an overflow.

        The weights are checked too, because one of several optimizers may already have applied the gradients.
        """
        manager = self._manager
        if not self.awaits_repair:
            return
        gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
        if all(local(tensor).isfinite().all() for tensor in (*gradients, *parameters)):
            return
        self._repair.failed_step = self._step
        # Only the sender reports a fault. A ``CollectiveError`` discards the step without blaming this
        # replica.
        if self._repair.sent_in == manager.steps_begun():
            manager.report_nonfinite()
            manager.report_error(FloatingPointError(self._error_message()))
        else:
            manager.report_error(CollectiveError("a peer's gradients are non-finite", manager.quorum_id()))

    def on_all_excluded(self) -> None:
        if self._manager.errored() is None:
            self._manager.report_error(
                FloatingPointError(f"all replicas have non-finite gradients in step {self._step}")
            )

    def _error_message(self) -> str:
        return f"Replica {self._manager.replica_id()} has non-finite gradients in step {self._step}"
