"""Follows an incident, and decides how long the job keeps trying.

An *incident* begins with a failure, and ends when training reaches a new step. The default limits on restarts
apply only once it has lasted for the *retry period*: as long as the job has trained, up to ``RETRY_S_MAX``. A
long job therefore outlasts an outage of its data, while a new script with a bug fails soon.

An *attempt* is one start of the workers. It is *stepless* if it completes no step, and *stalled* if it gets
no further than an earlier attempt. ``policy.decide`` adds each attempt to the immutable ``JobHistory``, and
then calls ``reached_limit`` and ``pause_s``.
"""

from __future__ import annotations

from procguard.wire.recovery_messages import AttemptReport, Decision, JobHistory, OpenIncident, RestartLimits

RETRY_S_MAX = 900.0
PAUSES_S = (0.0, 5.0, 10.0, 20.0, 40.0, 60.0)
"""The pause after each failure of an incident. The last one repeats."""
PAUSE_S_MIN = 1.0
MAX_RESTARTS = "--max-restarts"
STALLED_RESTARTS = "--stalled-restarts"


def with_attempt(history: JobHistory, report: AttemptReport) -> JobHistory:
    """Add an attempt's time and steps, however it has ended.

    A renewed torchelastic watchdog timer counts as progress. The attempt's length is also deducted from the
    policy's countdowns, such as ``standby_blamed_s``, for which its temporary measures remain in force.
    """
    step = report.last_step
    incident = history.incident
    is_new_step = step is not None and (history.highest_step is None or step > history.highest_step)
    if is_new_step:
        history = history._replace(highest_step=step, trained_s=history.trained_s + report.trained_s)
    if is_new_step or report.has_renewed_timer:
        incident = OpenIncident()
    elif incident.failures:
        incident = incident._replace(lasted_s=incident.lasted_s + report.ran_s)
    if step is not None:
        incident = incident._replace(stepless_failures=0, failed_resumes=0)
    return history._replace(
        earlier_launches_s=max(history.earlier_launches_s, report.earlier_launches_s),
        has_timers=history.has_timers or report.has_timers,
        incident=incident,
        standby_blamed_s=max(0.0, history.standby_blamed_s - report.ran_s),
        buffers_blamed_s=max(0.0, history.buffers_blamed_s - report.ran_s),
        buffers_cleared_s=max(0.0, history.buffers_cleared_s - report.ran_s),
    )


def with_failure(before: JobHistory, report: AttemptReport, restart_count: int) -> JobHistory:
    """Add an attempt that has failed. ``restart_count`` is the one that it ran with."""
    history = with_attempt(before, report)
    # The weights have become NaN again in the steps that the job repeated. The policy allows another such
    # restart only on an untried spare, and then lets training continue, so they need no limit.
    if report.has_repeated_nan and not report.limits.is_stalled_explicit:
        return history
    has_advanced = history.highest_step != before.highest_step or report.has_renewed_timer
    # A script that reports neither steps nor timers would always look stalled, so its restarts do not count.
    reports_progress = history.highest_step is not None or history.has_timers
    if report.limits.is_stalled_explicit and history.earlier_launches_s:
        reports_progress = True  # an earlier launch has reported steps, even if this one never gets that far
    incident = history.incident
    # ``stepless_failures`` counts the failures since the last step. So it is 1 after an attempt with steps,
    # and one more than the number of stepless restarts.
    incident = incident._replace(
        failures=incident.failures + 1, stepless_failures=incident.stepless_failures + 1
    )
    if restart_count and reports_progress and not has_advanced:
        incident = incident._replace(stalled_restarts=incident.stalled_restarts + 1)
    # After several of these, ``policy`` suspects the snapshot, and gives the last attempt an older state.
    if report.has_resumed and report.last_step is None:
        incident = incident._replace(failed_resumes=incident.failed_resumes + 1)
    return history._replace(incident=incident)


def retry_period_s(history: JobHistory) -> float:
    # Without a restart, TCP would have waited about this long for the link, however new the job is.
    if history.incident.has_broken_link:
        return RETRY_S_MAX
    return min(RETRY_S_MAX, history.earlier_launches_s + history.trained_s)


def time_left_s(history: JobHistory) -> float:
    return retry_period_s(history) - history.incident.lasted_s


def pause_s(history: JobHistory) -> float:
    """Return the pause after the incident's latest failure."""
    failures = history.incident.failures
    if failures > len(PAUSES_S) and time_left_s(history) <= 0:  # a high limit keeps the job trying
        longest_s = retry_period_s(history)
    else:
        longest_s = time_left_s(history)
    index = min(max(failures, 1), len(PAUSES_S)) - 1
    seconds = min(PAUSES_S[index], longest_s)
    return seconds if seconds >= PAUSE_S_MIN else 0.0


def reached_limit(
    started_by: Decision, incident: OpenIncident, limits: RestartLimits, *, has_remedy: bool
) -> str:
    """Return the option that ends the job after a failed attempt, or an empty string.

    ``started_by`` is the decision that started the attempt. ``has_remedy`` means that something is left to
    try, such as a spare.
    """
    is_stalled = limits.stalled is not None and incident.stalled_restarts >= limits.stalled
    # A limit that the user has set applies exactly, without the retry period.
    if is_stalled and limits.is_stalled_explicit:
        return STALLED_RESTARTS
    # The last attempt must begin after the retry period, or it could not outlast an outage of that length.
    # With 30 s left at the decision and a pause of 20 s, this one began 10 s too early to be the last.
    left_at_start_s = time_left_s(started_by.history) - started_by.pause_s
    if has_remedy or left_at_start_s >= PAUSE_S_MIN:
        return ""
    if is_stalled:
        return STALLED_RESTARTS
    # ``stepless`` is the default of ``--max-restarts``. An explicit value is ``total``, and counts all
    # restarts.
    if limits.stepless is not None and incident.stepless_failures > limits.stepless:
        return MAX_RESTARTS
    return ""


def limit_on_failure(running: Decision, report: AttemptReport, restart_count: int) -> str:
    """Return the option that would end the job if the running attempt failed now, or an empty string."""
    if report.limits.total is not None and restart_count >= report.limits.total:
        return MAX_RESTARTS
    incident = with_failure(running.history, report, restart_count).incident
    return reached_limit(running, incident, report.limits, has_remedy=running.has_spare)


def describe(option: str, history: JobHistory) -> str:
    """Explain why the job ends."""
    incident = history.incident
    if option == MAX_RESTARTS:
        return f"{incident.stepless_failures - 1} consecutive restarts committed no step (see {option})"
    furthest = (
        "" if history.highest_step is None else f"; the highest completed step is {history.highest_step}"
    )
    return f"{incident.stalled_restarts} consecutive restarts made no progress{furthest} ({option})"
