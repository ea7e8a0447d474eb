"""Decides when replicas compare their states to verify a heal or a resume from a checkpoint. No I/O.

Healing copies only the registered state. Any other state that the script keeps makes the replicas diverge as
soon as it affects training: within a step or two, or when the next epoch begins. Every member of a quorum
sees which members are healing or have just resumed, so all members derive the same steps at which to compare.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from procguard.client.step.heal_plan import RecoveryPlan
from procguard.wire.divergence import split_checksum
from procguard.wire.messages import Quorum

STEPS = 2
"""The number of steps that are compared after a heal, and again after the next epoch boundary."""


class Comparison(NamedTuple):
    """What a replica sends with its state checksum when a comparison is due."""

    heals: bool
    """Whether the replica heals from a peer if its checksum differs from the majority's."""
    healed_at: int
    """The step of this replica's heal or resume that is being verified, or 0 if there is none."""


class HealCheck:
    """One rank's schedule of comparisons.

    Args:
        epoch: returns the number of completed epochs, if the job has epochs.
    """

    def __init__(self, epoch: Callable[[], int] | None) -> None:
        self._epoch = epoch
        self._is_loaded = False
        self._due = range(0)
        self._awaited_epoch: int | None = None
        """The data epoch in which a replica of the job last healed. None once that epoch has ended."""
        self._healed_at = 0
        self._has_failed = self._is_harmless = False
        self._has_rechecked = False
        """Whether a difference that seemed harmless has already been compared again at an epoch boundary."""

    def state_loaded(self) -> None:
        """Record that the state was loaded outside a quorum. The next quorum request notifies the peers."""
        self._is_loaded = True

    def comparison(self, step: int) -> Comparison | None:
        """Return the comparison that is due after ``step`` committed steps, or None."""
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
        """Record a new quorum. If this replica heals in that quorum, call this after the heal."""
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
        """Record a difference that is no reason to heal again, such as a rounding error."""
        self._is_harmless = True

    def found_error(self) -> bool:
        """Record a difference that affects the training.

        Return whether such a difference was already found after the heal or resume that is being verified.
        """
        has_failed, self._has_failed = self._has_failed, True
        return has_failed

    def _suspect_from(self, step: int) -> None:
        self._healed_at = step
        self._has_failed = self._is_harmless = self._has_rechecked = False
