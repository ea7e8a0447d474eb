"""Decides which replicas to quarantine (exclude from quorums), from their reports on the previous step.

``HealthMonitor`` calls ``run`` just before a quorum forms. With a limit of 3, a replica is quarantined for:

- a *blame score* of 3. It rises by 1 for each failed step that ``attribution`` traces to the replica, for
  example because it made its peers time out. Each commit lowers it by ``CREDIT_PER_COMMIT``.
- one failed step, if a network probe has confirmed its fault;
- 3 *errors* that the replica has reported itself since its last commit, or more if its earlier errors have
  proved transient (``_reset_errors``);
- non-finite gradients in 3 steps in a row;
- 3 proven wrong results;
- a ``pending_blame``, which ``outliers`` sets between quorums, for example on a straggler.

``Quarantines.impose`` spares a replica without which the job cannot continue. A limit of 0 spares all.

An error may be the data's fault. If A raises on batch 7, the retry gives that batch to B (see ``batches``).
If B succeeds, A ``is_at_fault``, and only then can its errors quarantine it. If the error follows the batch,
the batch is bad, and A's count is reset.

In a report, ``Failure.LOCAL`` is an error in the replica's own training loop, and ``Failure.PEER`` a failed
or aborted collective.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

from procguard.lighthouse.events import Outbox
from procguard.lighthouse.health.attribution import Blame, Fault, blame_late, format_replicas
from procguard.lighthouse.health.quarantine import Quarantines, assign_blame
from procguard.lighthouse.health.records import HealthOptions, MemberHealth, MissedQuorum
from procguard.lighthouse.members import Job, Member
from procguard.wire.messages import Failure, StepReport
from procguard.wire.snapshot_messages import HealthIncidentKind

CREDIT_PER_COMMIT = 0.25
EXTRA_ERRORS_MAX = 100
FORGET_WRONG_RESULT_COMMITS = 10_000
BACKOFF_AFTER_FAILURES = 3
BACKOFF_FIRST_S = 0.05
BACKOFF_MAX_S = 1.0
"""Caps the backoff after repeated step failures. Clients reconnect if they get no reply within 2 s."""
_NO_STEP = StepReport()


def nonfinite_blames(streaks: Mapping[str, int], limit: int) -> dict[str, Blame]:
    """Blame the replicas whose gradients were non-finite for ``limit`` steps in a row.

    No replica is blamed unless at least half of the replicas have finite gradients. Otherwise, the cause may
    be one that they share.
    """
    if 2 * sum(not streak for streak in streaks.values()) < len(streaks):
        return {}
    return {
        name: Blame(Fault.NONFINITE, f"its gradients were non-finite in {streak} steps in a row")
        for name, streak in streaks.items()
        if streak >= limit
    }


class Review:
    def __init__(self, options: HealthOptions, quarantines: Quarantines, outbox: Outbox) -> None:
        self._limit = options.quarantine_after
        self._quarantines = quarantines
        self._outbox = outbox

    def run(self, job: Job, members: list[Member], now: float) -> None:
        """Quarantine members that keep failing. Call this once before each quorum, with its ``members``."""
        health = job.health
        last = job.health.quorum
        assert last is not None
        # ``answer`` is the last quorum that a member has received.
        survivors = [member for member in members if member.answer is last]
        self._credit_commits(job, survivors)
        reports = {  # ignore stale reports from earlier quorums
            member.replica_id: report if report.quorum == last.quorum_id.packed else _NO_STEP
            for member in survivors
            if (report := member.health.report) is not None
        }
        blamed = {
            m.replica_id: m.health.pending_blame for m in survivors if m.health.pending_blame is not None
        }
        if any(report.nonfinite_steps for report in reports.values()):
            blamed |= nonfinite_blames({n: r.nonfinite_steps for n, r in reports.items()}, self._limit)
        if health.current_failed_links or any(report.failure for report in reports.values()):
            blamed |= self._score_failed_step(job, survivors, reports, now)
        blamed |= self._score_wrong_results(job, reports)
        blamed |= self._score_late_arrivals(members)
        for member in members:
            member.health.pending_blame = None
        health.failed_links = frozenset()
        remaining = self._quarantines.impose(job, members, blamed, now) if blamed and self._limit else members
        # A change of members may remove the cause of the failures, and is not delayed.
        if len(remaining) == len(survivors) == len(last.participants):
            _back_off(job, reports, now)

    def _credit_commits(self, job: Job, members: Sequence[Member]) -> None:
        health = job.health
        commits = health.progress.commits - health.reviewed_commits
        health.reviewed_commits = health.progress.commits
        if not commits:
            return
        # A commit shows that the data was fine, so the members that failed on it are at fault themselves.
        at_fault = health.batches.on_commit()
        assert health.quorum is not None
        quorum_start_step = max([participant.step for participant in health.quorum.participants])
        for member in members:
            record = member.health
            record.score = max(0.0, record.score - CREDIT_PER_COMMIT * commits)
            # A member can reach ``quorum_start_step`` just by loading a peer's state. Only a later step
            # proves that the member has committed.
            has_committed = record.last_request is not None and record.last_request.step > quorum_start_step
            if has_committed or (record.report is not None and record.report.failure is Failure.NONE):
                self._reset_errors(record)
            record.is_at_fault = record.errors > 0 and (record.is_at_fault or member.replica_id in at_fault)

    def _reset_errors(self, record: MemberHealth) -> None:
        """Reset a member's error count after a commit, and raise its error limit.

        The commit shows that the errors were transient. To tolerate a similar burst in the future,
        ``extra_errors`` is raised to twice the error count, but no higher than ``EXTRA_ERRORS_MAX``.
        """
        if record.was_quarantined_for_errors:
            # The readmission has reset the count, so add back the errors that led to the quarantine.
            record.errors += self._limit + record.extra_errors
            record.strikes = 0  # that quarantine no longer counts toward making the member exit
            record.was_quarantined_for_errors = False
        record.extra_errors = min(max(record.extra_errors, 2 * record.errors), EXTRA_ERRORS_MAX)
        record.errors = 0
        record.has_tried_healing = False  # a later quarantine may try a heal again

    def _score_wrong_results(self, job: Job, reports: Mapping[str, StepReport]) -> dict[str, Blame]:
        """Count the wrong results that repeats have proven. Return the members that should be quarantined.

        A *repeat* computes a suspicious step again. The trainers compare the results and report the culprit.
        """
        over_limit = {}
        commits = job.health.progress.commits
        for name in [name for name, report in reports.items() if report.had_wrong_result]:
            record = job.members[name].health
            recent = [
                result for result in record.wrong_results if commits - result < FORGET_WRONG_RESULT_COMMITS
            ]
            record.wrong_results = [*recent, commits]
            count = len(record.wrong_results)
            if count >= self._limit:
                over_limit[name] = Blame(Fault.WRONG_RESULTS, f"it computed wrong gradients {count} times")
        return over_limit

    def _score_late_arrivals(self, members: Sequence[Member]) -> dict[str, Blame]:
        """Blame members that were too slow to join a quorum. Return those that should be quarantined."""
        over_limit = {}
        for member in members:
            record = member.health
            missed, record.missed_quorum = record.missed_quorum, None
            if missed is None or record.report is None or record.report.quorum != missed.quorum_id:
                continue
            # The late member's report has only now arrived. Compare it with the saved report of the peer that
            # timed out, whose name is irrelevant.
            blame = blame_late({"": missed.peer_report, member.replica_id: record.report}).get(
                member.replica_id
            )
            if blame is None:
                continue
            record.score += 1
            if record.score >= self._limit:
                over_limit[member.replica_id] = blame
        return over_limit

    def _score_failed_step(
        self, job: Job, survivors: Sequence[Member], reports: Mapping[str, StepReport], now: float
    ) -> dict[str, Blame]:
        """Assign blame for a failed step. Return the members that should be quarantined.

        ``survivors`` are the members of the previous quorum that are also in the next one.
        """
        last = job.health.quorum
        assert last is not None
        had_bad_batch = self._review_batches(job, reports, can_rotate=len(reports) == len(survivors), now=now)
        blamed = assign_blame(job, survivors, reports)
        # If a member dropped out, the step was bound to fail. Blame a survivor only if its own training loop
        # reported an error.
        if len(survivors) < len(last.participants):
            blamed = {name: blame for name, blame in blamed.items() if blame.fault is Fault.ERROR}
            # An absent member may only be slow. ``_score_late_arrivals`` judges it once its own report
            # arrives.
            waiter = next((report for report in reports.values() if report.failure is Failure.TIMEOUT), None)
            for member in job.members.values():
                if waiter is not None and member.answer is last and member.request is None:
                    member.health.missed_quorum = MissedQuorum(last.quorum_id.packed, waiter)
        # If one member healed and another failed to, their common source may have been too busy to serve
        # both. Do not blame the member that failed.
        if _any_member_has_healed(job, survivors):
            blamed = {name: blame for name, blame in blamed.items() if blame.fault is not Fault.CANNOT_HEAL}
        self._record_failure_cause(job, reports, blamed, now)
        over_limit = {}
        for name, blame in blamed.items():
            record = job.members[name].health
            if name in had_bad_batch:
                continue
            if blame.fault is Fault.ERROR:
                record.errors += 1
                is_over_limit = record.errors >= self._limit + record.extra_errors and record.is_at_fault
            else:
                record.score += 1
                # If a network probe has confirmed the fault, one failed step is enough.
                is_over_limit = record.score >= self._limit or blame.is_confirmed
            if is_over_limit:
                over_limit[name] = blame
        return over_limit

    def _review_batches(
        self, job: Job, reports: Mapping[str, StepReport], *, can_rotate: bool, now: float
    ) -> set[str]:
        """Return the replicas that had a bad batch in this attempt at the step.

        If ``can_rotate``, a failed batch is retried on another replica to find out whether the data is at
        fault.
        """
        findings = job.health.batches.review(reports, can_rotate=can_rotate)
        for name in findings.at_fault & job.members.keys():
            job.members[name].health.is_at_fault = True
        # These have failed on a bad batch in any attempt, perhaps before it was known to be bad.
        for name in findings.excused & job.members.keys():
            if not job.members[name].health.is_at_fault:
                job.members[name].health.errors = 0
        for bad in findings.bad:
            if bad.is_certain:
                job.health.add_incident(HealthIncidentKind.BAD_BATCH, "", bad.text, now).ended_at = now
                self._outbox.log(
                    f"Bad data in job {job.job_id}: {bad.text}", job.job_id, level=logging.WARNING
                )
        return {name for name, report in reports.items() if report.batch in job.health.batches.bad}

    def _record_failure_cause(
        self, job: Job, reports: Mapping[str, StepReport], blamed: Mapping[str, Blame], now: float
    ) -> None:
        health = job.health
        # A greater ``Failure`` is more specific about the cause.
        worst = max(reports.values(), key=lambda report: report.failure, default=None)
        is_shared = bool(reports) and all(report.failure is Failure.LOCAL for report in reports.values())
        bad_batches = [batch for batch in health.batches.bad.values() if batch.is_certain]
        if bad_batches:
            health.failure = bad_batches[0].text
        elif blamed:
            health.failure = f"{format_replicas(sorted(blamed))}: {blamed[min(blamed)].reason}"
        elif worst is not None:
            health.failure = f"all replicas fail with {worst.error}" if is_shared else worst.error
        if is_shared:
            self._quarantines.release_for_shared_error(job, now)
        if health.progress.failed_in_a_row == BACKOFF_AFTER_FAILURES:
            text = f"Steps of job {job.job_id} keep failing: {health.failure}"
            self._outbox.log(text, job.job_id, level=logging.WARNING)


def _back_off(job: Job, reports: Mapping[str, StepReport], now: float) -> None:
    """Delay the next quorum if steps keep failing without a timeout, which would be a tight loop."""
    failures = {report.failure for report in reports.values()}
    fails_quickly = Failure.LOCAL in failures or failures == {Failure.PEER}
    doublings = job.health.progress.failed_in_a_row - BACKOFF_AFTER_FAILURES
    if fails_quickly and doublings >= 0:
        job.health.backoff_until = now + min(BACKOFF_MAX_S, BACKOFF_FIRST_S * 2 ** min(doublings, 10))


def _any_member_has_healed(job: Job, survivors: Sequence[Member]) -> bool:
    last = job.health.quorum
    assert last is not None
    start = max([participant.step for participant in last.participants])
    behind = {participant.replica_id for participant in last.participants if participant.step < start}
    # At step 0, no member is behind, but members heal to get the same initial state.
    reports = [member.health.report for member in survivors if member.replica_id in behind or not start]
    return any(report is not None and report.has_healed for report in reports)
