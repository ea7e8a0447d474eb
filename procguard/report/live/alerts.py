"""Decides which alerts an account calls for. No I/O.

An *account* is the launcher's summary of its job, and an *alert* is a post to a webhook. An alert has the
same key on every call, with which ``publisher`` posts it only once.
"""

from __future__ import annotations

from collections.abc import Mapping
from zlib import crc32

from procguard.lighthouse.health.progress import STALL_FLOOR_S
from procguard.report.builder import STALL_STEPS
from procguard.report.console.wording import counted, format_goodput, sentences
from procguard.wire.account_messages import END, Account, AccountIncident, AccountState, Alert
from procguard.wire.messages import clipped

SETTLE_S = 3.0
"""How long an incident waits for its diagnosis, which can change its kind, cause and hosts."""
NODE_WAIT_S = 45.0
"""How long after an incident a job that has not restarted its workers counts as stalled."""
_EVENTS = {
    "failure": ("replica_failed", "replica_failed"),
    "departure": ("node_left", "replica_left"),
    "exclusion": ("node_left", "replica_excluded"),
    "divergence": ("replica_diverged", "replica_diverged"),
    "stall": ("job_stalled", "job_stalled"),
}
"""The event for each kind of incident, without and with replicas."""
SLOW_RESTART_TOPIC = "slow restart"
HARMLESS_TOPICS = ("nodes", "stragglers", SLOW_RESTART_TOPIC)
"""These warnings cost only time. All others endanger the job's result."""


class Alerts:
    """Derives alerts from a job's incidents, once their diagnosis has had time to arrive."""

    def __init__(self) -> None:
        self._seen_at: dict[str, float] = {}

    def due(
        self,
        account: Account,
        now: float,
        attempt: str = "",
        *,
        is_leaving: bool = False,
        has_workers: bool = True,
    ) -> list[Alert]:
        """Return all alerts so far, oldest first, including those that were delivered.

        ``attempt`` identifies the latest start of the workers, and is part of a stall's key.
        """
        self._seen_at = {incident.key: self._seen_at.get(incident.key, now) for incident in account.incidents}
        incidents = [
            incident
            for incident in account.incidents
            if account.has_ended
            # While this node stops, a departure may yet turn out to be the job's end.
            or (now - self._seen_at[incident.key] >= SETTLE_S and not is_leaving)
        ]
        # With replicas, the lighthouse raises its own alert for a stall.
        if account.state is AccountState.STALLED and not account.has_replicas:
            # The record of such a job lists a stall only once it is over, under the same key.
            incidents.append(_stall(account, attempt, account.reason))
        is_waiting = account.state is AccountState.RESTARTING and not (has_workers or is_leaving)
        waited_s = now - max(self._seen_at.values(), default=now)
        if is_waiting and waited_s >= NODE_WAIT_S and not account.has_replicas:
            incidents.append(_stall(account, attempt, "training has stopped, and the job waits for nodes"))
        alerts = [_incident_alert(account, incident) for incident in incidents]
        return [*alerts, _end_alert(account)] if account.has_ended else alerts


def risk_alerts(account: Account, warnings: Mapping[str, str]) -> list[Alert]:
    """Return an alert for each current danger to the job's result. ``warnings`` are by topic."""
    risks = {topic: text for topic, text in warnings.items() if topic not in HARMLESS_TOPICS}
    if account.is_checkpoint_failing:
        step = account.checkpoint_step
        newest = "the job has none" if step is None else f"the newest is that of step {step}"
        risks["failing checkpoints"] = f"Checkpoints cannot be written, and {newest}."
    alerts = []
    for topic, text in risks.items():
        # The first sentence states the problem. Later ones have details that may still change.
        identity = ascii((topic, text.partition(". ")[0].rstrip(".")))
        key = f"risk/{crc32(identity.encode()):08x}"
        line = clipped(sentences(f"Job {account.job_id}{_at_step(account.step)}: {text}"))
        alerts.append(Alert(key, "job_at_risk", line, account.job_id, account.step, account.failures))
    return alerts


def lacks_steps(account: Account) -> bool:
    """Return whether the last commit is so old that the job may be stalled."""
    if account.committed_at is None or account.step_s is None:
        return False
    return account.at - account.committed_at > max(STALL_FLOOR_S, STALL_STEPS * account.step_s)


def unreachable_alert(account: Account, attempt: str, host: str) -> Alert:
    """Return the alert for a stall during which ``host`` cannot reach the lighthouse.

    Blame no host: a node cannot tell on which side the network has failed.
    """
    return _incident_alert(
        account, _stall(account, attempt, f"no progress, and {host} cannot reach the lighthouse")
    )


def _stall(account: Account, attempt: str, text: str) -> AccountIncident:
    return AccountIncident(f"{attempt}/stall-{account.step}", "stall", account.at, account.step, "", (), text)


def _incident_alert(account: Account, incident: AccountIncident) -> Alert:
    without_replicas, with_replicas = _EVENTS[incident.kind]
    return Alert(
        incident.key,
        with_replicas if account.has_replicas else without_replicas,
        clipped(sentences(f"Job {account.job_id}{_at_step(incident.step)}: {incident.text}")),
        account.job_id,
        incident.step,
        account.failures,
        incident.replica,
        incident.hosts,
    )


def _end_alert(account: Account) -> Alert:
    outcome = account.state.name.lower()
    head = f"Job {account.job_id} {outcome}{_at_step(account.step)}"
    figures = [counted(account.failures, "failure")] if account.failures else []
    if account.goodput is not None:
        figures.append(f"{format_goodput(account.goodput)} goodput")
    text = sentences(f"{head}: {account.reason}" if account.reason else head, ", ".join(figures))
    return Alert(END, f"job_{outcome}", clipped(text), account.job_id, account.step, account.failures)


def _at_step(step: int) -> str:
    return f" at step {step}" if step else ""
