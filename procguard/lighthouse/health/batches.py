"""Determines whether a step failed because of a bad batch or a faulty replica.

When replica A reports an error, the step is retried with the batches rotated, so that A's batch moves to
replica B. The retry has three possible outcomes:

- B succeeds: the batch is fine, so A is faulty.
- B fails and A succeeds: the batch is bad.
- Both fail: the batches are rotated again. A batch that keeps failing in this way is only *suspected*.

``Review`` calls ``review`` after a failed attempt, and ``on_commit`` after a commit. The next quorum carries
``shift`` and ``bad`` to the replicas. With ``skip_bad_batches``, they skip all of those batches. Otherwise, a
batch that is *certain* to be bad raises an error for the user.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from procguard.lighthouse.health.attribution import format_replicas
from procguard.wire.messages import SUSPECT_BATCH_FAILURES_MIN, BadBatch, Failure, StepReport, clipped


@dataclass
class _BatchFailures:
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
        self._failures: dict[int, _BatchFailures] = {}

    def on_commit(self) -> set[str]:
        """Reset for the next step. Return the replicas whose errors were not explained by a bad batch."""
        trials = [failures for batch, failures in self._failures.items() if batch not in self.bad]
        self.shift = 0
        self.bad = {}
        self._failures = {}
        return {name for failures in trials for name in failures.failed_on}

    def review(self, reports: Mapping[str, StepReport], *, can_rotate: bool) -> Findings:
        """Evaluate the replicas' reports on one failed attempt at the step.

        ``can_rotate`` is False if a surviving replica has sent no report. No retry can then test the batches,
        so every replica that reported an error is blamed.
        """
        findings = Findings()
        # ``LOCAL`` is an error in the replica's own training loop. Other failures say nothing about its
        # batch.
        succeeded = {name for name, report in reports.items() if report.failure is not Failure.LOCAL}
        for name, report in reports.items():
            batch = report.batch
            if name in succeeded:
                if batch in self._failures and batch not in self.bad:
                    findings.at_fault |= self._failures.pop(batch).failed_on
            elif batch is None or not can_rotate:
                findings.at_fault.add(name)
            else:
                failures = self._failures.setdefault(batch, _BatchFailures())
                failures.failed_on.add(name)
                failures.attempts += 1
                self._check_batch(batch, failures, report, succeeded, len(reports), findings)
        self.shift = self.shift + 1 if self._failures and can_rotate else 0
        return findings

    def _check_batch(
        self,
        batch: int,
        failures: _BatchFailures,
        report: StepReport,
        succeeded: set[str],
        num_replicas: int,
        findings: Findings,
    ) -> None:
        """Add a batch that has just failed to ``findings``, if it is now suspected or certain to be bad."""
        known = self.bad.get(batch)
        is_repeated = failures.attempts >= SUSPECT_BATCH_FAILURES_MIN
        # The error follows the batch: it has failed on several replicas, one of which succeeds with another
        # batch.
        is_certain = not failures.failed_on.isdisjoint(succeeded) and len(failures.failed_on) > 1
        # A single replica has no peer to compare with, so repetition is the only evidence.
        is_certain = is_certain or (is_repeated and num_replicas == 1)
        is_new_finding = known is None or (is_certain and not known.is_certain)
        if (is_certain or is_repeated) and is_new_finding:
            text = (
                f"batch {batch} (samples {report.samples}) fails on "
                f"{format_replicas(sorted(failures.failed_on))} with {report.error}"
            )
            self.bad[batch] = BadBatch(batch, clipped(text), is_certain)
            findings.bad.append(self.bad[batch])
        if batch in self.bad:
            findings.excused |= failures.failed_on
