"""Decides what one rank does when its weights become NaN. Does no I/O.

The script gets a few steps to repair the weights itself. Then the job goes back once, which undoes a
transient fault. If the NaN returns in the repeated steps, the recovery policy may try another node.
Otherwise, training continues as it would under torchrun.

To *go back* is to restart from the newest snapshot. ``NanWatch`` reports its findings here, and carries out
the ``GoBack`` or ``Continue`` that it gets.

``NanWatch`` *samples* a few weights after every step, and reads all of them before a snapshot. It calls
``found_finite`` or ``found_nan`` after each full read. For a ``GoBack``, it then calls ``awaits_repair``, and
restarts only if that returns False.
"""

from __future__ import annotations

from typing import NamedTuple

FILE = ".procguard-nan"
"""Holds the latest ``Incident``, so that it outlasts the workers and their nodes."""
REPAIR_STEPS = 5


class Incident(NamedTuple):
    """The weights were finite after ``finite_step``, and NaN after ``step``."""

    finite_step: int
    step: int


class GoBack(NamedTuple):
    """Unless ``NanRules.awaits_repair`` postpones it, store the incident and request a restart.

    If the launcher does not restart the job, call ``NanRules.not_restarted``.
    """

    incident: Incident


class Continue(NamedTuple):
    """Store the incident, write the newest snapshot to disk, and warn."""

    incident: Incident
    text: str


class NanRules:
    """The state machine of one rank's reaction to NaN weights.

    ``step`` is the one that training resumes from, and ``earlier`` the stored incident.

    With ``retries``, the job also goes back after a NaN that has returned, to try another node.

    Attributes:
        accepted: set while training continues with NaN weights.
        pending: set while the script may still repair the weights. No state may be saved then.
    """

    def __init__(
        self, step: int, earlier: Incident | None, *, starts_with_nan: bool = False, retries: bool = False
    ) -> None:
        self._retries = retries
        self._finite_step = step
        self._earlier = earlier
        self.accepted: Continue | None = None
        self.pending: Incident | None = None
        # An earlier attempt has accepted this NaN and saved it, so going back would not help.
        if starts_with_nan and earlier is not None and earlier.step <= step:
            self._accept(earlier, "before the step that the job has resumed from")

    def is_suspect(self, step: int) -> bool:
        """Return whether an earlier attempt's NaN may have begun in ``step``."""
        return self._earlier is not None and self._earlier.finite_step < step <= self._earlier.step

    def found_finite(self, step: int) -> None:
        self._finite_step = step
        self.accepted = None
        self.pending = None

    def awaits_repair(self, incident: Incident, step: int, *, is_last: bool) -> bool:
        """Make the NaN ``pending`` while the script may still repair it, and return whether it is.

        ``is_last`` means that no step follows ``step``.
        """
        is_waiting = not is_last and step < incident.step + REPAIR_STEPS
        self.pending = incident if is_waiting else None
        return is_waiting

    def found_nan(self, step: int, *, has_saved_state: bool, is_sampled: bool) -> GoBack | Continue | None:
        """Return what to do about NaN weights after ``step``, or None if they are already accepted.

        ``is_sampled`` means that the sample after each step has found the NaN, and not only a full read.
        """
        if self.accepted is not None:
            return None
        if self.pending is not None:
            return GoBack(self.pending)
        incident = Incident(self._finite_step, step)
        # Suppose that the earlier attempt was finite at step 10 and found its NaN at step 20. If a sample now
        # shows a NaN at step 15, where the earlier sample showed none, this is another fault.
        is_sooner_than_before = self._earlier is not None and step < self._earlier.step
        is_other_fault = is_sampled and is_sooner_than_before
        has_returned = self.is_suspect(step) and not is_other_fault
        if has_returned and not self._retries:
            return self._accept(incident, "also when it was repeated")
        if not has_saved_state:
            return self._accept(incident, "before the first snapshot")
        return GoBack(incident)

    def not_restarted(self, incident: Incident, obstacle: str) -> Continue:
        return self._accept(incident, f"and the job cannot go back, because {obstacle}")

    def _accept(self, incident: Incident, explanation: str) -> Continue:
        self.accepted = Continue(incident, f"The weights became NaN at step {incident.step}, {explanation}.")
        return self.accepted
