"""Decides on the next attempt of a job without replicas. docs/concepts/recovery-policy.md has the rules.

An *attempt* is one start of the workers, and an *incident* is a series of failures without a new step. The
lighthouse, or a launcher without one, calls ``decide`` between attempts. That pure function:

1. adds the last attempt to the job's history;
2. looks for something to blame: the standby, the snapshot buffers, or the node on which the failure began;
3. chooses the next nodes;
4. ends the job if it has reached a restart limit and nothing is left to try;
5. otherwise chooses how to restart, such as after a pause or from an older state.

A *warm* attempt forks its workers from the *standby*, a process with preloaded packages. A *cold* one starts
new interpreters. The *buffers* are the shared memory for snapshots, which the job can do without if memory
runs out.

A field such as ``buffers_blamed_s`` is the time for which a conclusion remains in force, so 0 means that it
does not apply. A *repeated NaN* is one that has returned after the job went back and repeated the steps.

In the ``Cluster``, ``members`` are the surviving nodes of the last attempt, and ``hosts`` has all live nodes.
``nodes`` keeps the evidence against each node, which expires with time, and ``place`` leaves out the blamed
nodes while enough others remain. ``limits`` counts the restarts. One is *stalled* if it reaches no new step.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from procguard.lighthouse.recovery import limits, nodes
from procguard.lighthouse.recovery.nodes import Cluster, Placement
from procguard.system.text import format_duration
from procguard.wire.recovery_messages import AttemptReport, Decision, JobHistory
from procguard.wire.rendezvous_messages import FailureOrigin, NodeHistory

STANDBY_BLAMED_S = 6 * 3600.0
MEMORY_EVIDENCE_S = 24 * 3600.0
FAILED_RESUMES_MIN = 2
"""This many failures must follow a snapshot before an older state is worth the last attempt."""
STALLED_OOM_KILLS_MAX = 2
"""Even a script that runs out of memory by itself loses the buffers after this many stalled restarts."""


class Attempt(NamedTuple):
    """The attempt that has just ended."""

    decision: Decision
    reports: Mapping[str, AttemptReport]
    """By node. Lost nodes and earlier releases send none."""
    restart_count: int = 0
    has_failed: bool = False
    """Whether its workers have failed, in a way that counts as a restart."""
    has_failed_warm: bool = False
    """Whether it was warm, and has failed before its first step. That does not count."""
    origin: FailureOrigin | None = None
    node_history: NodeHistory = NodeHistory()
    ran_s: float = 0.0
    """Its length, if no node reports that."""
    is_decision_shared: bool = True
    """Whether all nodes follow the decision, which torchrun's agents and earlier releases do not.

    Ranks must agree on their buffers and on repeating a NaN, so those measures require it.
    """


class NextAttempt(NamedTuple):
    decision: Decision
    placement: Placement


def decide(attempt: Attempt, cluster: Cluster) -> NextAttempt:
    """Return how and where the job runs next, or a decision that ends it."""
    # 1. Add the attempt.
    report = _combined(attempt)
    previous = attempt.decision
    if attempt.has_failed:
        history = limits.with_failure(previous.history, report, attempt.restart_count)
    else:
        history = limits.with_attempt(previous.history, report)

    # 2. Look for something to blame.
    history = _judge_standby(history, attempt, report)
    history = _judge_buffers(history, attempt, report)
    origin = _origin(attempt, report, history)
    history = _with_origin(history, origin, cluster)
    earlier_evidence = nodes.aged(attempt.node_history, report.ran_s)
    evidence = _judge_nodes(earlier_evidence, origin, previous, history, report, cluster)

    # 3. Choose the nodes.
    placement = nodes.place(evidence, cluster)
    # Each node is a reason to continue only once, so that an incident cannot move in circles.
    replaced = set(cluster.members) - {*placement.nodes, *history.incident.replaced}
    has_moved = bool(replaced)

    # 4. End the job at a limit. Restarts for a repeated NaN end in another way (see ``_retries_nan``).
    if attempt.has_failed and not report.has_repeated_nan:
        has_remedy = has_moved or _begins_to_free_memory(previous, history)
        if option := limits.reached_limit(previous, history.incident, report.limits, has_remedy=has_remedy):
            return _end(limits.describe(option, history), history, earlier_evidence, cluster)

    # 5. Choose how to restart.
    if has_moved:
        history = _with_replaced(history, replaced, report.ran_s, cluster)
    if origin and any(set(link) <= set(placement.nodes) for link in origin.links):
        history = history._replace(incident=history.incident._replace(has_broken_link=True))
    placed = cluster._replace(members=placement.nodes)
    has_spare = bool(nodes.spares(placement.history, placed, history.incident.nodes))
    retries_nan = _retries_nan(attempt, report, has_moved=has_moved, has_spare=has_spare)
    has_same_nodes = set(placement.nodes) == set(cluster.members)
    # A pause lets an outage pass. It is of no use against a NaN, or if the faulty node was just replaced.
    can_waiting_help = attempt.has_failed and not (has_moved or report.has_nan)
    decision = Decision(
        pause_s=limits.pause_s(history) if can_waiting_help else 0.0,
        is_cold=history.incident.has_failed_warm or history.standby_blamed_s > 0,
        # Success will blame the standby, so being cold must be the only difference from the failed attempt.
        is_cold_retry=attempt.has_failed_warm and has_same_nodes and not report.ran_out_of_memory,
        frees_memory=history.buffers_blamed_s > 0 and attempt.is_decision_shared,
        retries_nan=retries_nan and attempt.is_decision_shared,
        has_spare=has_spare,
        history=history,
    )
    if can_waiting_help and history.incident.failed_resumes >= FAILED_RESUMES_MIN:
        # The snapshot may cause the failures. An older state loses steps, so only the last attempt uses one.
        decision = decision._replace(uses_older_state=_would_be_last(decision, attempt, report, origin))
    return NextAttempt(_explained(decision, attempt, has_moved=has_moved), placement)


def _retries_nan(attempt: Attempt, report: AttemptReport, *, has_moved: bool, has_spare: bool) -> bool:
    """Return whether the workers should request another restart if a NaN returns. Only other hardware helps.

    1. The weights become NaN, and the job goes back to repeat the steps. The result is True if a spare waits.
    2. The NaN returns on node A, and the spare replaces A. The result stays True while nodes are replaced.
    3. The NaN returns, and no untried node is left. The result is False, so training continues with the NaN.
    """
    if not report.has_nan:
        return attempt.decision.retries_nan
    return has_moved if report.has_repeated_nan and attempt.has_failed else has_spare


def _would_be_last(
    decision: Decision, attempt: Attempt, report: AttemptReport, origin: FailureOrigin | None
) -> bool:
    """Return whether the job would end if the attempt that ``decision`` starts failed without a step."""
    # A spare is of use only if the failures point to a node.
    planned = decision._replace(has_spare=decision.has_spare and origin is not None)
    without_steps = AttemptReport(report.limits)
    return bool(limits.limit_on_failure(planned, without_steps, attempt.restart_count + 1))


def _combined(attempt: Attempt) -> AttemptReport:
    """Return what the nodes have seen together. Many scripts report steps only on rank 0."""
    reports = list(dict.fromkeys(attempt.reports.values())) or [AttemptReport(ran_s=attempt.ran_s)]
    has_nan = any(report.has_nan for report in reports)
    return AttemptReport(
        limits=reports[0].limits,
        ran_s=max(report.ran_s for report in reports),
        trained_s=max(report.trained_s for report in reports),
        earlier_launches_s=max(report.earlier_launches_s for report in reports),
        last_step=max((report.last_step for report in reports if report.last_step is not None), default=None),
        has_timers=any(report.has_timers for report in reports),
        has_renewed_timer=any(report.has_renewed_timer for report in reports),
        has_resumed=any(report.has_resumed for report in reports),
        ran_out_of_memory=any(report.ran_out_of_memory for report in reports),
        has_nan=has_nan,
        has_repeated_nan=has_nan and any(report.has_repeated_nan for report in reports),
    )


# --- what is to blame ---


def _judge_standby(history: JobHistory, attempt: Attempt, report: AttemptReport) -> JobHistory:
    """Record a failed warm start, and blame the standby if the cold retry then completes a step."""
    if attempt.has_failed_warm:
        return history._replace(incident=history.incident._replace(has_failed_warm=True))
    if attempt.decision.is_cold_retry and report.last_step is not None:
        return history._replace(standby_blamed_s=max(0.0, STANDBY_BLAMED_S - report.ran_s))
    return history


def _judge_buffers(history: JobHistory, attempt: Attempt, report: AttemptReport) -> JobHistory:
    """Blame the snapshot buffers for an OOM kill, or exonerate them if it happened without them."""
    has_failed = attempt.has_failed or attempt.has_failed_warm
    if not (has_failed and report.ran_out_of_memory and attempt.is_decision_shared):
        return history
    if attempt.decision.frees_memory:  # a script that leaks memory needs its snapshots to get anywhere
        return history._replace(buffers_blamed_s=0.0, buffers_cleared_s=MEMORY_EVIDENCE_S)
    # The buffers stay exonerated while the script is known to run out of memory without them.
    if history.buffers_cleared_s and history.incident.stalled_restarts < STALLED_OOM_KILLS_MAX:
        return history
    return history._replace(buffers_blamed_s=MEMORY_EVIDENCE_S)


def _begins_to_free_memory(previous: Decision, history: JobHistory) -> bool:
    """Return whether the next attempt drops the buffers, and that has not already proved useless."""
    return history.buffers_blamed_s > 0 and not (previous.frees_memory or history.buffers_cleared_s)


def _origin(attempt: Attempt, report: AttemptReport, history: JobHistory) -> FailureOrigin | None:
    """Return where the failure began, or None if no node is to blame."""
    # The first measure against an OOM kill is to drop the buffers, so the node is not blamed yet.
    if not attempt.has_failed or _begins_to_free_memory(attempt.decision, history):
        return None
    if not report.has_nan:
        return attempt.origin
    # The all-reduce spreads a NaN to all ranks. A node is to blame only if it alone has computed one.
    sources = [
        FailureOrigin(name, node_report.nan_rank)
        for name, node_report in attempt.reports.items()
        if node_report.nan_rank is not None
    ]
    return sources[0] if len(sources) == 1 else None


def _with_origin(history: JobHistory, origin: FailureOrigin | None, cluster: Cluster) -> JobHistory:
    """Add the nodes of ``origin`` to those that have failed in this incident."""
    if origin is None:
        return history
    names = [*history.incident.nodes, origin.node, *(name for link in origin.links for name in link)]
    live = tuple(name for name in dict.fromkeys(names) if name in cluster.hosts)
    return history._replace(incident=history.incident._replace(nodes=live))


def _judge_nodes(
    evidence: NodeHistory,
    origin: FailureOrigin | None,
    previous: Decision,
    history: JobHistory,
    report: AttemptReport,
    cluster: Cluster,
) -> NodeHistory:
    """Count the failure against its origin.

    If a spare is available, one failure is enough to exclude a node that has caused a NaN or would end the
    job.
    """
    if origin is None:
        return evidence
    reason = ""
    if nodes.spares(evidence, cluster, history.incident.nodes):
        if report.has_nan:
            reason = "its own gradients were NaN in the repeated step"
        elif limits.reached_limit(previous, history.incident, report.limits, has_remedy=False):
            reason = "the last failure began on it, and the job would otherwise end"
    # If a job completes no step, a node that fails again is replaced sooner. The absence of steps means
    # nothing if the script has never reported any.
    reports_steps = history.highest_step is not None or history.earlier_launches_s > 0
    is_stuck = reports_steps and report.last_step is None
    return nodes.with_failure(evidence, origin, report.ran_s, cluster, reason=reason, is_stuck=is_stuck)


def _with_replaced(history: JobHistory, names: set[str], ran_s: float, cluster: Cluster) -> JobHistory:
    """Record the replaced nodes, and deduct the last attempt from the incident's duration.

    An incident may last up to 15 minutes before the default limits apply, so that the job outlasts an outage
    of its storage, for example. The search for a faulty node must not use up that time.
    """
    incident = history.incident
    replaced = tuple(sorted(cluster.hosts.keys() & {*incident.replaced, *names}))
    incident = incident._replace(replaced=replaced, lasted_s=max(0.0, incident.lasted_s - ran_s))
    return history._replace(incident=incident)


# --- the result ---


def _end(reason: str, history: JobHistory, evidence: NodeHistory, cluster: Cluster) -> NextAttempt:
    """Return the decision that ends the job.

    Keep the nodes that have seen the last failure, because they report it.
    """
    # Withdraw the blame from those nodes, or ``place`` would leave them out.
    evidence = nodes.cleared(evidence, history.incident.nodes, cluster, "other nodes did not help")
    same_size = cluster._replace(max_nodes=max(cluster.min_nodes, len(cluster.members)))
    return NextAttempt(Decision(reason, ends_job=True, history=history), nodes.place(evidence, same_size))


def _explained(decision: Decision, attempt: Attempt, *, has_moved: bool) -> Decision:
    """Return ``decision`` with a sentence that names each measure and its cause."""
    history = decision.history
    previous = attempt.decision
    measures: list[tuple[str, str]] = []
    if decision.pause_s:
        cause = f"{history.incident.failures} attempts in a row have failed"
        if (left_s := limits.time_left_s(history)) > 0:
            cause += f" (retrying for up to {format_duration(left_s)} more)"
        measures.append((f"in {format_duration(decision.pause_s)}", cause))
    if decision.uses_older_state:
        measures.append(("from an older state if there is one", "little else is left to try"))
    if decision.frees_memory and not previous.frees_memory:
        measures.append(("without snapshot buffers and the default standby", "a node ran out of memory"))
    if previous.frees_memory and not decision.frees_memory:
        cause = "memory also ran out without them" if history.buffers_cleared_s else "a day has passed"
        measures.append(("with snapshot buffers again", cause))
    if history.standby_blamed_s > previous.history.standby_blamed_s:
        length = format_duration(history.standby_blamed_s)
        measures.append((f"cold for the next {length}", "a cold start succeeded where a warm one had failed"))
    # The console shows the sentence only for the measures above. It has other lines for those below.
    is_escalation = bool(measures)
    if has_moved:
        measures.append(("on other nodes", "a node is excluded"))
    if decision.is_cold and not measures:
        measures.append(("cold", "a warm attempt has failed"))
    if not measures:
        measures.append(
            ("immediately", "the failure may not recur" if attempt.has_failed else "no worker failed")
        )
    ways, causes = zip(*measures, strict=True)
    reason = f"Restarting {', '.join(ways)}, because {' and '.join(causes)}"
    return decision._replace(reason=reason, is_escalation=is_escalation)
