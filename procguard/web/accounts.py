"""Puts the figures of a job's account in the place of the lighthouse's own estimates. No I/O.

An *account* is the launcher's summary of its job: the state, the step, the failures and the lost time. A
``JobView`` is the form in which the lighthouse describes a job, and which the dashboard and the metrics
render. With the account's figures in it, they agree with the launcher's console and report.
"""

from __future__ import annotations

from procguard.lighthouse.incidents.cost import total_cost
from procguard.wire.account_messages import Account, AccountState
from procguard.wire.diagnosis_messages import SavedState
from procguard.wire.outcome_messages import JobOutcome, OutcomeView
from procguard.wire.snapshot_messages import HealthState, HealthView, JobView

_HEALTH = {
    AccountState.STARTING: HealthState.STARTING,
    AccountState.TRAINING: HealthState.TRAINING,
    AccountState.FINISHED: HealthState.FINISHED,
    AccountState.STOPPED: HealthState.FINISHED,
}
"""In every other state, the job is unfinished and commits no steps, which is a stall."""


def job_of(account: Account) -> JobView:
    """Return the view of a job that no lighthouse shows."""
    return with_account(JobView(account.job_id, 0, 0, (), None, None, (), account=account))


def with_account(job: JobView) -> JobView:
    """Return the view with the figures of its account, or unchanged if it has no account."""
    if (account := job.account) is None:
        return job
    cost = total_cost(
        failures=account.failures,
        departures=account.departures,
        steps_lost=account.steps_lost,
        settled_s=account.lost_s,
        observed_s=account.observed_s,
    )
    job = job._replace(cost=cost)
    if account.has_replicas and job.health is not None:  # only the lighthouse sees each replica's health
        return job._replace(health=job.health._replace(goodput=account.goodput))

    def age_s(at: float | None) -> float | None:
        return None if at is None else max(0.0, account.at - at)

    health = HealthView(
        _HEALTH.get(account.state, HealthState.STALLED),
        account.reason,
        step=account.step,
        commit_age_s=age_s(account.committed_at),
        step_s=account.step_s,
        failed_steps=account.failures,  # each failure interrupts the step in progress
        goodput=account.goodput,
    )
    outcome = JobOutcome[account.state.name] if account.has_ended else JobOutcome.RUNNING
    ages = age_s(account.snapshot_at), age_s(account.checkpoint_at)
    saved = SavedState(*ages, account.checkpoint_step, account.is_checkpoint_failing)
    return job._replace(
        health=health,
        outcome=OutcomeView(outcome, account.step, account.has_ended, account.steps_lost),
        # ``steps_at_risk`` is None if ProcGuard has saved no state for this job.
        saved=saved if account.steps_at_risk is not None or saved.is_failing else None,
    )
