"""Evaluates a demo run's checks, and formats its result as JSON, a table, and a summary."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from procguard.demo.agreement import LastLook, disagreements
from procguard.demo.faults import Kind
from procguard.demo.timeline import Chronicle, Incident, Milestone, Outage, Stage

ACCURACY_MIN = 0.9
STEP_WITHOUT_LIGHTHOUSE_S_MAX = 2.0
"""A step normally takes about 25 ms. The rest is a margin for a busy machine."""
SURVIVORS_LISTED_MAX = 4
"""Above this count, survivors are listed on one line."""


class Result(NamedTuple):
    """The result of a finished run."""

    seed: int
    proactive: bool
    chronicle: Chronicle
    survivors_restarted: int
    duration_s: float
    trouble: str
    """Why the scenario was aborted, or empty if it completed."""
    look: LastLook | None = None
    """The lighthouse's final view, or None if it could not be queried."""

    @property
    def weights(self) -> set[str]:
        """The distinct final weights, each as the digests of one replica's finished ranks in order."""
        ends = self.chronicle.ends
        groups = [self.chronicle.names_of(replica_id) for replica_id in self.chronicle.replica_ids]
        return {" ".join([ends[name].digest for name in group if name in ends]) for group in groups}

    @property
    def weights_equal(self) -> bool:
        """Whether all ranks finished with the same weights as the same rank of every other replica."""
        return len(self.weights) == 1 and len(self.chronicle.ends) == len(self.chronicle.names)

    @property
    def accuracy(self) -> float:
        """The lowest accuracy of any replica, or 0 if none finished."""
        return min((end.accuracy for end in self.chronicle.ends.values()), default=0.0)


def broken_promises(result: Result) -> list[str]:
    """Return one sentence for each check that the run failed."""
    chronicle = result.chronicle
    broken = [result.trouble] if result.trouble else []
    for incident in chronicle.incidents:
        victim = _victim(incident)
        untold = [survivor for survivor in incident.survivors if survivor not in incident.told]
        broken += [f"replica {survivor} was not notified about replica {victim}" for survivor in untold]
        if incident.healed_at is None:
            broken.append(f"replica {victim} did not heal")
    outage = chronicle.outage
    if outage is not None and outage.lost:
        broken.append(f"{max(outage.lost.values())} steps were lost while the lighthouse was down")
    if outage is not None and outage.longest_s > STEP_WITHOUT_LIGHTHOUSE_S_MAX:
        broken.append(f"a step waited {outage.longest_s:.1f} s while the lighthouse was down")
    if result.survivors_restarted:
        broken.append(f"{result.survivors_restarted} survivors exited early")
    if chronicle.false_notices:
        broken.append(f"{chronicle.false_notices} notifications reported healthy replicas as failed")
    if not result.trouble and not result.weights_equal:
        broken.append(f"the final weights differ: {', '.join(sorted(result.weights))}")
    if not result.trouble and result.accuracy < ACCURACY_MIN:
        broken.append(f"the accuracy is {result.accuracy:.3f}, less than {ACCURACY_MIN}")
    return broken + (disagreements(chronicle, result.look) if result.look else [])


# --- JSON


def as_json(result: Result) -> dict[str, Any]:
    """Return the result as JSON values."""
    return {
        "events": [_incident_as_json(incident) for incident in result.chronicle.incidents],
        "lighthouse_outage": _outage_as_json(result.chronicle.outage),
        "weights_equal": result.weights_equal,
        "accuracy": round(result.accuracy, 4),
        "steps": result.chronicle.step,
        "steps_lost": result.chronicle.steps_lost,
        "false_notices": result.chronicle.false_notices,
        "survivors_restarted": result.survivors_restarted,
        "proactive": result.proactive,
        "seed": result.seed,
        "duration_s": round(result.duration_s, 2),
        "broken_promises": broken_promises(result),
    }


def _incident_as_json(incident: Incident) -> dict[str, Any]:
    away_s = None if incident.returned_at is None else incident.returned_at - incident.at
    return {
        "kind": incident.fault.kind.value,
        "replica_id": incident.fault.replica_id,
        "rank": incident.fault.rank,
        "step": incident.step,
        "survivors": list(incident.survivors),
        "told_ms": [_rounded(told_ms) for told_ms in incident.told_ms],
        "next_step_ms": _rounded(incident.next_step_ms),
        "returned_ms": _rounded(None if away_s is None else away_s * 1000),
        "healed_ms": _rounded(incident.healed_ms),
        "steps_lost": incident.steps_lost,
    }


def _outage_as_json(outage: Outage | None) -> dict[str, Any] | None:
    if outage is None:
        return None
    return {
        "away_s": round(outage.away_s, 3),
        "steps": max(outage.committed.values(), default=0),
        "steps_lost": max(outage.lost.values(), default=0),
        "longest_step_ms": _rounded(outage.longest_s * 1000),
    }


def _rounded(milliseconds: float | None) -> float | None:
    return None if milliseconds is None else round(milliseconds, 3)


# --- text


_DEEDS = {Kind.KILL: "kill -9", Kind.STOP: "SIGSTOP"}
_PARTICIPLES = {Kind.KILL: "killed", Kind.STOP: "stopped"}
_RETURNS = {Kind.KILL: "is restarted", Kind.STOP: "is resumed (SIGCONT)"}
_HEALED_SINCE = {Kind.KILL: "the kill, in a new process", Kind.STOP: "SIGCONT"}


def headings(result: Result) -> tuple[str, ...]:
    """Return the table's column headings."""
    told = "Survivors notified after" if result.proactive else "Failure detected after"
    return ("Replica", "Fault", told, "Next step after", "Healed", "Steps lost")


def rows(result: Result) -> list[tuple[str, ...]]:
    """Return one table row per incident."""
    return [
        (
            _victim(incident),
            f"{_DEEDS[incident.fault.kind]}\nin step {incident.step}",
            ("\n" if len(incident.survivors) <= SURVIVORS_LISTED_MAX else ", ").join(_told(incident)),
            _span(incident.next_step_ms),
            f"{_span(incident.healed_ms)} after\n{_HEALED_SINCE[incident.fault.kind]}",
            str(incident.steps_lost),
        )
        for incident in result.chronicle.incidents
    ]


def _victim(incident: Incident) -> str:
    """Return the name of the process that the fault was injected into."""
    return incident.victims[incident.fault.rank]


def _told(incident: Incident) -> list[str]:
    told = {survivor: (at - incident.at) * 1000 for survivor, at in incident.told.items()}
    return [f"replica {survivor}: {_span(told.get(survivor))}" for survivor in incident.survivors]


def _span(milliseconds: float | None) -> str:
    if milliseconds is None:
        return "never"
    if milliseconds < 100:
        return f"{milliseconds:.1f} ms"
    return f"{milliseconds:.0f} ms" if milliseconds < 1000 else f"{milliseconds / 1000:.2f} s"


def outcome(result: Result) -> str:
    """Summarize the run's final figures in one line."""
    chronicle = result.chronicle
    weights = "equal" if result.weights_equal else "NOT equal"
    lost = "1 step" if chronicle.steps_lost == 1 else f"{chronicle.steps_lost} steps"
    return (
        f"Step {chronicle.step} after {result.duration_s:.1f} s: test accuracy "
        f"{result.accuracy:.1%}, weights {weights} on all {len(chronicle.replica_ids)} replicas, "
        f"{lost} lost, {result.survivors_restarted} survivors restarted, {chronicle.false_notices} "
        "false alarms."
    )


def _without_lighthouse(outage: Outage | None) -> str:
    """Describe the effect of the lighthouse outage, if there was one."""
    if outage is None:
        return ""
    return (
        f" The lighthouse was killed and down for {outage.away_s:.1f} s: the replicas took "
        f"{max(outage.committed.values(), default=0)} steps, lost none, and the longest took "
        f"{_span(outage.longest_s * 1000)}."
    )


def closing_sentence(result: Result) -> str:
    """Summarize a run that passed all checks."""
    chronicle = result.chronicle
    told = [
        f"replica {_victim(i)} was {_PARTICIPLES[i.fault.kind]} and its peers detected it after "
        f"{_span(max(i.told_ms))}"
        for i in chronicle.incidents
    ]
    return (
        f"{'; '.join(told).replace('r', 'R', 1)}. Training continued each time: no survivor was "
        f"restarted, and all {len(chronicle.replica_ids)} finished with the same weights and "
        f"{result.accuracy:.1%} accuracy.{_without_lighthouse(chronicle.outage)}"
    )


def comparison(proactive: Result, other: Result) -> str:
    """Compare the recovery times with and without proactive recovery."""
    pairs = zip(proactive.chronicle.incidents, other.chronicle.incidents, strict=True)
    costs = [
        f"{_span(without.next_step_ms)} instead of {_span(with_it.next_step_ms)} after the "
        f"{with_it.fault.kind.value} of replica {_victim(with_it)}"
        for with_it, without in pairs
    ]
    return f"Without proactive recovery the next step took {' and '.join(costs)}."


def timeline(milestones: Sequence[Milestone], from_s: float) -> list[str]:
    """Return one line per milestone, with times relative to ``from_s``."""
    return [f"{milestone.at - from_s:7.3f} s  {_in_words(milestone)}" for milestone in milestones]


_WITHOUT_INCIDENT = {
    Stage.TRAINING: "all replicas are training",
    Stage.LIGHTHOUSE_KILLED: "the lighthouse: kill -9",
    Stage.LIGHTHOUSE_BACK: "the lighthouse is restarted; training continued without it",
    Stage.ENDED: "all replicas have finished",
}


def _in_words(milestone: Milestone) -> str:
    incident = milestone.incident
    if incident is None:
        return _WITHOUT_INCIDENT[milestone.stage]
    victim, kind = _victim(incident), incident.fault.kind
    if milestone.stage is Stage.STRUCK:
        return f"replica {victim}: {_DEEDS[kind]} in step {incident.step}"
    if milestone.stage is Stage.TOLD:
        return f"  detected by {', '.join(_told(incident))}"
    if milestone.stage is Stage.RESUMED:
        return f"  next step committed after {_span(incident.next_step_ms)}"
    if milestone.stage is Stage.RETURNED:
        return f"replica {incident.fault.replica_id} {_RETURNS[kind]}"
    return f"  healed {_span(incident.healed_ms)} after {_HEALED_SINCE[kind]}"
