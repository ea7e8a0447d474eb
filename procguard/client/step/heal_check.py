"""Schedules the state checksum comparisons that verify a heal or a resume from a checkpoint. No I/O.

If the script keeps state that it has not registered, the replicas diverge, usually within two steps or at the
next epoch boundary. Checksums are compared at both points, on a schedule derived from the quorum.

``StepDriver`` calls ``comparison`` before each step, and ``observe`` after a step with a new quorum:

1. A replica heals at step 10. On every member, ``observe`` schedules comparisons at steps 11 and 12.
2. The next epoch begins at step 50. ``comparison`` notices that, and schedules steps 50 and 51.
3. At step 52, the verification is complete, and its findings are forgotten.

After a mismatch, the replica heals again, which restarts the schedule. The PyTorch adapter's
``verification.verifier`` examines what differed. A second *harmful* mismatch sets ``has_failed``. After a
*harmless* one, mismatches cause no further heal, except for one more examination in the next epoch.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from procguard.client.step.heal_plan import RecoveryPlan
from procguard.wire.divergence import split_checksum
from procguard.wire.messages import Quorum

STEPS_TO_CHECK = 2
"""How many consecutive steps to check after a heal, and again after the next epoch boundary."""
_NO_RECENT_HEAL = 0


class Comparison(NamedTuple):
    """One scheduled comparison of state checksums. Both fields are sent along with the checksum."""

    heal_on_mismatch: bool
    """Whether this replica should heal if its checksum differs from the reference.

    The reference is the most common checksum among the replicas with the lowest ``healed_at``.
    """
    healed_at: int
    """The step at which this replica healed or resumed, or 0 if it has not done so recently."""


class HealCheck:
    """One rank's schedule of comparisons. ``get_epoch`` is None if the job has no epochs."""

    def __init__(self, get_epoch: Callable[[], int] | None) -> None:
        self._get_epoch = get_epoch
        self._has_loaded_checkpoint = False
        self._scheduled_steps = range(0)
        self._heal_epoch: int | None = None
        """The epoch in which any replica last healed. None once that epoch has ended."""
        self._healed_at = _NO_RECENT_HEAL
        self._has_harmful_mismatch = False
        self._has_harmless_mismatch = False
        self._has_rechecked = False
        """Whether a harmless mismatch has had its one further examination."""
        self.has_failed = False
        """Whether a harmful mismatch has recurred after a second heal."""

    def state_loaded(self) -> None:
        """Record that this replica has loaded a checkpoint, which must be verified like a heal."""
        self._has_loaded_checkpoint = True

    def comparison(self, step: int) -> Comparison | None:
        """Advance the schedule to ``step`` committed steps, and return the comparison that is due, if any."""
        # At step 0, no training has happened that a checkpoint or a heal could have missed.
        if self._has_loaded_checkpoint and step > 0:
            self._reset(healed_at=step)
            return Comparison(heal_on_mismatch=True, healed_at=step)
        if self._get_epoch is not None and self._heal_epoch not in (None, self._get_epoch()):
            self._on_next_epoch(step)
        if step in self._scheduled_steps:
            return Comparison(heal_on_mismatch=not self._has_harmless_mismatch, healed_at=self._healed_at)
        is_complete = step >= self._scheduled_steps.stop and self._heal_epoch is None
        if is_complete:
            self._reset(healed_at=_NO_RECENT_HEAL)
        return None

    def _on_next_epoch(self, step: int) -> None:
        """Schedule the comparisons at the start of the first epoch after a heal."""
        self._heal_epoch = None
        self._scheduled_steps = range(step, step + STEPS_TO_CHECK)
        if self._has_harmless_mismatch and not self._has_rechecked:
            self._has_harmless_mismatch = False
            self._has_rechecked = True

    def observe(self, quorum: Quorum, plan: RecoveryPlan, *, has_healed: bool) -> None:
        """Update the schedule for a new quorum. A replica that heals must finish healing before the call."""
        self._has_loaded_checkpoint = False
        digests = [split_checksum(participant.data)[1] for participant in quorum.participants]
        # Some replica heals or has resumed at this step. All members see that, and so schedule the same
        # checks.
        if plan.step > 0 and (
            plan.has_outdated_replicas or any(digest and digest.healed_at == plan.step for digest in digests)
        ):
            self._scheduled_steps = range(plan.step + 1, plan.step + 1 + STEPS_TO_CHECK)
            self._heal_epoch = None if self._get_epoch is None else self._get_epoch()
        name = quorum.participants[plan.replica_rank].replica_id
        # A heal that a mismatch has caused keeps the record of that mismatch, so that a recurrence is
        # detected.
        if has_healed and plan.divergence is not None and name in plan.divergence.healing:
            self._healed_at = plan.step
        elif has_healed:
            self._reset(healed_at=plan.step)

    def record_harmless_mismatch(self) -> None:
        """Record a mismatch that does not require healing again, such as a rounding error."""
        self._has_harmless_mismatch = True

    def record_harmful_mismatch(self) -> bool:
        """Record a mismatch that affects training. Return True if it recurred after a second heal."""
        self.has_failed = self._has_harmful_mismatch
        self._has_harmful_mismatch = True
        return self.has_failed

    def _reset(self, *, healed_at: int) -> None:
        self._healed_at = healed_at
        self._has_harmful_mismatch = False
        self._has_harmless_mismatch = False
        self._has_rechecked = False
