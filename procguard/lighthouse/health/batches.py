"""Determines whether a failure is caused by a batch or by a replica.

If a replica fails a step with an error of its own, the next quorum retries the step with the batches rotated
among the replicas. If the failed batch also fails on its new replica while the first replica now succeeds,
the data is at fault. If the batch succeeds on its new replica, the first replica is at fault.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from procguard.lighthouse.health.attribution import named
from procguard.wire.messages import BadBatch, Failure, StepReport, clipped

ATTEMPTS_TO_SUSPECT = 5
"""A batch is reported as possibly bad after this many failed attempts, even without conclusive evidence."""


@dataclass
class _Trial:
    """The failures of one batch: the replicas on which it failed, and how often it failed."""

    failed_on: set[str] = field(default_factory=set)
    attempts: int = 0


@dataclass
class Findings:
    """The conclusions from one failed attempt."""

    bad: list[BadBatch] = field(default_factory=list)
    at_fault: set[str] = field(default_factory=set)
    """Replicas that failed on a batch, although that batch succeeded in another attempt."""
    excused: set[str] = field(default_factory=set)
    """Replicas that failed on a bad batch."""


class Batches:
    """The batches of the current step that have failed.

    Attributes:
        shift: the number of places by which the next quorum rotates the batches.
        bad: the bad batches by batch number.
    """

    def __init__(self) -> None:
        self.shift = 0
        self.bad: dict[int, BadBatch] = {}
        self._trials: dict[int, _Trial] = {}

    def committed(self) -> set[str]:
        """Reset after a commit. Returns the replicas that failed in that step on a batch not marked bad."""
        trials = [trial for batch, trial in self._trials.items() if batch not in self.bad]
        self.shift, self.bad, self._trials = 0, {}, {}
        return {name for trial in trials for name in trial.failed_on}

    def review(self, reports: Mapping[str, StepReport], *, can_rotate: bool) -> Findings:
        """Evaluate the replicas' reports about one failed attempt at the step.

        If ``can_rotate`` is False, batches cannot move between replicas, so a replica that failed is blamed.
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
