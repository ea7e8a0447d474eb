"""Determines whether a step failed because of a bad batch or a faulty replica.

When replica A reports an error, the step is retried with the batches rotated, so that A's batch moves to
replica B. If B now fails and A succeeds, the batch is bad. If B succeeds, A is faulty.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from procguard.lighthouse.health.attribution import named
from procguard.wire.messages import BadBatch, Failure, StepReport, clipped

ATTEMPTS_TO_SUSPECT = 5
"""A batch that fails this many times is reported as possibly bad, even without conclusive evidence."""


@dataclass
class _Trial:
    failed_on: set[str] = field(default_factory=set)
    attempts: int = 0


@dataclass
class Findings:
    """The conclusions from one failed attempt at a step."""

    bad: list[BadBatch] = field(default_factory=list)
    at_fault: set[str] = field(default_factory=set)
    """Replicas that are blamed for their error."""
    excused: set[str] = field(default_factory=set)
    """Replicas that are not blamed, because their batch is bad."""


class Batches:
    """Tracks the batches that have failed in the current step.

    Attributes:
        shift: the number of positions by which to rotate the batches in the next attempt.
        bad: the bad batches, by batch number.
    """

    def __init__(self) -> None:
        self.shift = 0
        self.bad: dict[int, BadBatch] = {}
        self._trials: dict[int, _Trial] = {}

    def committed(self) -> set[str]:
        """Reset for the next step. Return the replicas whose errors were not explained by a bad batch."""
        trials = [trial for batch, trial in self._trials.items() if batch not in self.bad]
        self.shift, self.bad, self._trials = 0, {}, {}
        return {name for trial in trials for name in trial.failed_on}

    def review(self, reports: Mapping[str, StepReport], *, can_rotate: bool) -> Findings:
        """Evaluate the replicas' reports on one failed attempt at the step.

        If ``can_rotate`` is False, every replica that reported an error is blamed.
        """
        findings = Findings()
        succeeded = {name for name, report in reports.items() if report.failure is not Failure.LOCAL}
        for name, report in reports.items():
            batch = report.batch
            if name in succeeded:
                if batch in self._trials and batch not in self.bad:
                    findings.at_fault |= self._trials.pop(batch).failed_on
            elif batch is None or not can_rotate:
                findings.at_fault.add(name)
            else:
                trial = self._trials.setdefault(batch, _Trial())
                trial.failed_on.add(name)
                trial.attempts += 1
                self._check_batch(batch, trial, report, succeeded, len(reports), findings)
        self.shift = self.shift + 1 if self._trials and can_rotate else 0
        return findings

    def _check_batch(
        self,
        batch: int,
        trial: _Trial,
        report: StepReport,
        succeeded: set[str],
        size: int,
        findings: Findings,
    ) -> None:
        known = self.bad.get(batch)
        is_repeated = trial.attempts >= ATTEMPTS_TO_SUSPECT
        is_certain = not trial.failed_on.isdisjoint(succeeded) and len(trial.failed_on) > 1
        is_certain = is_certain or (is_repeated and size == 1)
        if (is_certain or is_repeated) and (known is None or is_certain > known.is_certain):
            text = (
                f"batch {batch} (samples {report.samples}) fails on {named(sorted(trial.failed_on))} with "
                f"{report.error}"
            )
            self.bad[batch] = BadBatch(batch, clipped(text), is_certain)
            findings.bad.append(self.bad[batch])
        if batch in self.bad:
            findings.excused |= trial.failed_on
