"""Schedules the state checksum comparisons that verify a heal or a resume from a checkpoint. No I/O.

To *heal* is to load the training state from an up-to-date replica. Only the state that the script registered
is copied. If the script keeps other state, the replicas diverge, usually within two steps or at the next
epoch boundary. Checksums are therefore compared at both points. Every replica derives the same schedule from
the quorum.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from procguard.client.step.heal_plan import RecoveryPlan
from procguard.wire.divergence import split_checksum
from procguard.wire.messages import Quorum

STEPS = 2
"""How many consecutive steps to check after a heal, and again after the next epoch boundary."""


class Comparison(NamedTuple):
    """The options that a replica sends to its peers along with its state checksum."""

    heals: bool
    """Whether this replica should heal if its checksum differs from the majority's."""
    healed_at: int
    """The step at which this replica healed or resumed, or 0 if it has not done so recently."""


class HealCheck:
    """One rank's schedule of comparisons. ``get_epoch`` is None if the job has no epochs."""

    def __init__(self, epoch: Callable[[], int] | None) -> None:
        self._epoch = epoch
        self._is_loaded = False
        self._due = range(0)
        self._awaited_epoch: int | None = None
        """The epoch in which any replica last healed. None once that epoch has ended."""
        self._healed_at = 0
        self._has_failed = self._is_harmless = False
        self._has_rechecked = False
        """Ensures that a mismatch that looked harmless is rechecked at one epoch boundary only."""

    def state_loaded(self) -> None:
        """Record that this replica has loaded a checkpoint, which must be verified like a heal."""
        self._is_loaded = True

    def comparison(self, step: int) -> Comparison | None:
        """Return the comparison to run after ``step`` committed steps, or None if none is scheduled."""
        if self._is_loaded and step:
            self._suspect_from(step)
            return Comparison(True, step)
        if self._epoch is not None and self._awaited_epoch not in (None, self._epoch()):
            self._awaited_epoch, self._due = None, range(step, step + STEPS)
            if not self._has_rechecked:
                self._is_harmless, self._has_rechecked = False, self._is_harmless
        if step in self._due:
            return Comparison(not self._is_harmless, self._healed_at)
        if step >= self._due.stop and self._awaited_epoch is None:
            self._suspect_from(0)
        return None

    def observe(self, quorum: Quorum, plan: RecoveryPlan, *, has_healed: bool) -> None:
        """Update the schedule for a new quorum. If this replica heals in that quorum, call this afterward."""
        self._is_loaded = False
        digests = [split_checksum(each.data)[1] for each in quorum.participants]
        if plan.step and (plan.has_healers or any(each and each.healed_at == plan.step for each in digests)):
            self._due = range(plan.step + 1, plan.step + 1 + STEPS)
            self._awaited_epoch = None if self._epoch is None else self._epoch()
        name = quorum.participants[plan.replica_rank].replica_id
        if has_healed and plan.divergence is not None and name in plan.divergence.healing:
            self._healed_at = plan.step
        elif has_healed:
            self._suspect_from(plan.step)

    def found_harmless(self) -> None:
        """Record a mismatch that does not require healing again, such as a rounding error."""
        self._is_harmless = True

    def found_error(self) -> bool:
        """Record a mismatch that affects training. Return True if it recurred after a second heal."""
        has_failed, self._has_failed = self._has_failed, True
        return has_failed

    def _suspect_from(self, step: int) -> None:
        self._healed_at = step
        self._has_failed = self._is_harmless = self._has_rechecked = False
