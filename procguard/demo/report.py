"""Checks the result of a ``procguard demo`` run, and formats it as JSON or text.

The demo injects faults into a training job. An *incident* is one fault and the recovery from it. The *victim*
is the process that was killed or suspended, and the *survivors* are the processes of the other replicas. The
demo can also kill the lighthouse (the quorum server), which is called an *outage*.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from procguard.demo.agreement import FinalSnapshot, disagreements
from procguard.demo.faults import Kind
from procguard.demo.timeline import Incident, Milestone, Outage, RunHistory, Stage

ACCURACY_MIN = 0.9
STEP_WITHOUT_LIGHTHOUSE_S_MAX = 2.0
"""The time limit for a step during a lighthouse outage. A step takes about 25 ms on an idle machine."""
SURVIVORS_LISTED_MAX = 4
"""With more survivors than this, their notification delays are comma-separated instead of one per line."""


class Result(NamedTuple):
    seed: int
    proactive: bool
    history: RunHistory
    survivors_restarted: int
    """How many processes crashed without an injected fault."""
    duration_s: float
    abort_reason: str
    """Why the scenario was aborted, or empty if it completed."""
    final_snapshot: FinalSnapshot | None = None
    """The job's status as reported by the lighthouse after the run, or None if it is unavailable."""

    @property
    def weight_digests(self) -> set[str]:
        """The distinct hashes of the replicas' final weights. There is only one if all agree."""
        final_entries = self.history.final_entries
        groups = [self.history.names_of(replica_id) for replica_id in self.history.replica_ids]
        return {
            " ".join([final_entries[name].digest for name in group if name in final_entries])
            for group in groups
        }

    @property
    def weights_equal(self) -> bool:
        return len(self.weight_digests) == 1 and len(self.history.final_entries) == len(self.history.names)

    @property
    def accuracy(self) -> float:
        """The lowest accuracy of any replica, or 0 if none finished."""
        return min((end.accuracy for end in self.history.final_entries.values()), default=0.0)


def failed_checks(result: Result) -> list[str]:
    """Return an error message for each failed check. An empty list means that the run passed."""
    history = result.history
    failed = [result.abort_reason] if result.abort_reason else []
    for incident in history.incidents:
        victim = _victim_name(incident)
        unnotified = [survivor for survivor in incident.survivors if survivor not in incident.notified_at]
        failed += [f"replica {survivor} was not notified about replica {victim}" for survivor in unnotified]
        if incident.healed_at is None:
            failed.append(f"replica {victim} did not heal")
    outage = history.outage
    if outage is not None and outage.lost:
        failed.append(f"{max(outage.lost.values())} steps were lost while the lighthouse was down")
    if outage is not None and outage.longest_step_s > STEP_WITHOUT_LIGHTHOUSE_S_MAX:
        failed.append(f"a step waited {outage.longest_step_s:.1f} s while the lighthouse was down")
    if result.survivors_restarted:
        failed.append(f"{result.survivors_restarted} survivors exited early")
    if history.false_notices:
        failed.append(f"{history.false_notices} notifications reported healthy replicas as failed")
    if not result.abort_reason and not result.weights_equal:
        failed.append(f"the final weights differ: {', '.join(sorted(result.weight_digests))}")
    if not result.abort_reason and result.accuracy < ACCURACY_MIN:
        failed.append(f"the accuracy is {result.accuracy:.3f}, less than {ACCURACY_MIN}")
    return failed + (disagreements(history, result.final_snapshot) if result.final_snapshot else [])


# --- JSON


def as_json(result: Result) -> dict[str, Any]:
    return {
        "events": [_incident_as_json(incident) for incident in result.history.incidents],
        "lighthouse_outage": _outage_as_json(result.history.outage),
        "weights_equal": result.weights_equal,
        "accuracy": round(result.accuracy, 4),
        "steps": result.history.step,
        "steps_lost": result.history.steps_lost,
        "false_notices": result.history.false_notices,
        "survivors_restarted": result.survivors_restarted,
        "proactive": result.proactive,
        "seed": result.seed,
        "duration_s": round(result.duration_s, 2),
        "broken_promises": failed_checks(result),
    }


def _incident_as_json(incident: Incident) -> dict[str, Any]:
    down_s = None if incident.returned_at is None else incident.returned_at - incident.at
    return {
        "kind": incident.fault.kind.value,
        "replica_id": incident.fault.replica_id,
        "rank": incident.fault.rank,
        "step": incident.step,
        "survivors": list(incident.survivors),
        "told_ms": [_rounded(notified_ms) for notified_ms in incident.notified_ms],
        "next_step_ms": _rounded(incident.next_step_ms),
        "returned_ms": _rounded(None if down_s is None else down_s * 1000),
        "healed_ms": _rounded(incident.healed_ms),
        "steps_lost": incident.steps_lost,
    }


def _outage_as_json(outage: Outage | None) -> dict[str, Any] | None:
    if outage is None:
        return None
    return {
        "away_s": round(outage.down_s, 3),
        "steps": max(outage.committed.values(), default=0),
        "steps_lost": max(outage.lost.values(), default=0),
        "longest_step_ms": _rounded(outage.longest_step_s * 1000),
    }


def _rounded(milliseconds: float | None) -> float | None:
    return None if milliseconds is None else round(milliseconds, 3)


# --- text


_FAULT_NAMES = {Kind.KILL: "kill -9", Kind.STOP: "SIGSTOP"}
_FAULT_VERBS = {Kind.KILL: "killed", Kind.STOP: "stopped"}
_RESTORE_MESSAGES = {Kind.KILL: "is restarted", Kind.STOP: "is resumed (SIGCONT)"}
_HEAL_TIME_START_LABELS = {Kind.KILL: "the kill, in a new process", Kind.STOP: "SIGCONT"}


def headings(result: Result) -> tuple[str, ...]:
    notified = "Survivors notified after" if result.proactive else "Failure detected after"
    return ("Replica", "Fault", notified, "Next step after", "Healed", "Steps lost")


def rows(result: Result) -> list[tuple[str, ...]]:
    """Return the rows of the result table, one per incident."""
    return [
        (
            _victim_name(incident),
            f"{_FAULT_NAMES[incident.fault.kind]}\nin step {incident.step}",
            ("\n" if len(incident.survivors) <= SURVIVORS_LISTED_MAX else ", ").join(
                _notification_delays(incident)
            ),
            _duration(incident.next_step_ms),
            f"{_duration(incident.healed_ms)} after\n{_HEAL_TIME_START_LABELS[incident.fault.kind]}",
            str(incident.steps_lost),
        )
        for incident in result.history.incidents
    ]


def _victim_name(incident: Incident) -> str:
    """Return the process that got the fault. ``victims`` has all ranks of its replica."""
    return incident.victims[incident.fault.rank]


def _notification_delays(incident: Incident) -> list[str]:
    notified = {survivor: (at - incident.at) * 1000 for survivor, at in incident.notified_at.items()}
    return [f"replica {survivor}: {_duration(notified.get(survivor))}" for survivor in incident.survivors]


def _duration(milliseconds: float | None) -> str:
    if milliseconds is None:
        return "never"
    if milliseconds < 100:
        return f"{milliseconds:.1f} ms"
    return f"{milliseconds:.0f} ms" if milliseconds < 1000 else f"{milliseconds / 1000:.2f} s"


def summary_line(result: Result) -> str:
    """Summarize the final step count, accuracy and lost steps in one line."""
    history = result.history
    weights = "equal" if result.weights_equal else "NOT equal"
    lost = "1 step" if history.steps_lost == 1 else f"{history.steps_lost} steps"
    return (
        f"Step {history.step} after {result.duration_s:.1f} s: test accuracy "
        f"{result.accuracy:.1%}, weights {weights} on all {len(history.replica_ids)} replicas, "
        f"{lost} lost, {result.survivors_restarted} survivors restarted, {history.false_notices} "
        "false alarms."
    )


def _describe_outage(outage: Outage | None) -> str:
    if outage is None:
        return ""
    return (
        f" The lighthouse was killed and down for {outage.down_s:.1f} s: the replicas took "
        f"{max(outage.committed.values(), default=0)} steps, lost none, and the longest took "
        f"{_duration(outage.longest_step_s * 1000)}."
    )


def success_summary(result: Result) -> str:
    """Describe a run that has passed all checks, so that the text can state their results as facts."""
    history = result.history
    notified = [
        f"replica {_victim_name(incident)} was {_FAULT_VERBS[incident.fault.kind]} and its peers detected it "
        f"after {_duration(max(incident.notified_ms))}"
        for incident in history.incidents
    ]
    # ``replace`` capitalizes the first "replica".
    return (
        f"{'; '.join(notified).replace('r', 'R', 1)}. Training continued each time: no survivor was "
        f"restarted, and all {len(history.replica_ids)} finished with the same weights and "
        f"{result.accuracy:.1%} accuracy.{_describe_outage(history.outage)}"
    )


def comparison(proactive: Result, baseline: Result) -> str:
    """Compare the recovery times of two runs, with and without proactive failure notifications."""
    pairs = zip(proactive.history.incidents, baseline.history.incidents, strict=True)
    costs = [
        f"{_duration(without.next_step_ms)} instead of {_duration(with_it.next_step_ms)} after the "
        f"{with_it.fault.kind.value} of replica {_victim_name(with_it)}"
        for with_it, without in pairs
    ]
    return f"Without proactive recovery the next step took {' and '.join(costs)}."


def timeline(milestones: Sequence[Milestone], started_at: float) -> list[str]:
    """Format one line per milestone, with its time in seconds since ``started_at``."""
    return [
        f"{milestone.at - started_at:7.3f} s  {_describe_milestone(milestone)}" for milestone in milestones
    ]


_STAGE_MESSAGES = {
    Stage.TRAINING: "all replicas are training",
    Stage.LIGHTHOUSE_KILLED: "the lighthouse: kill -9",
    Stage.LIGHTHOUSE_RESTARTED: "the lighthouse is restarted; training continued without it",
    Stage.ENDED: "all replicas have finished",
}


def _describe_milestone(milestone: Milestone) -> str:
    incident = milestone.incident
    if incident is None:
        return _STAGE_MESSAGES[milestone.stage]
    victim = _victim_name(incident)
    kind = incident.fault.kind
    if milestone.stage is Stage.FAULT_INJECTED:
        return f"replica {victim}: {_FAULT_NAMES[kind]} in step {incident.step}"
    if milestone.stage is Stage.NOTIFIED:
        return f"  detected by {', '.join(_notification_delays(incident))}"
    if milestone.stage is Stage.RESUMED:
        return f"  next step committed after {_duration(incident.next_step_ms)}"
    if milestone.stage is Stage.RETURNED:
        return f"replica {incident.fault.replica_id} {_RESTORE_MESSAGES[kind]}"
    return f"  healed {_duration(incident.healed_ms)} after {_HEAL_TIME_START_LABELS[kind]}"
