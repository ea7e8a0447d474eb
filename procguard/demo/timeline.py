"""Builds the timeline of a ``procguard demo`` run from the injected faults and the replicas' event logs.

- Incident: one injected fault and the recovery from it. At most one is in progress at a time.
- Victim: the replica that is killed or suspended. The processes of the other replicas are *survivors*.
- Heal: the victim loads a survivor's state and rejoins training.
- Outage: a period during which the lighthouse (the quorum server) is down.

Event logs may be read out of order, so only the monotonic timestamps tell which event came first.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from procguard.demo.faults import Fault, Kind, display_name
from procguard.demo.journal import Entry, Notified, StepFinished, TrainingFinished

RECONNECT_S = 2.0
"""The time that replicas are given to reconnect to a restarted lighthouse."""


@dataclass
class Incident:
    """One injected fault and the recovery from it. Dicts and counters are keyed by survivor name."""

    fault: Fault
    at: float
    survivors: tuple[str, ...]
    victims: tuple[str, ...]
    """The names of the victim replica's processes, in rank order."""
    step: int
    """The step in which the fault was injected."""
    quorum: int
    """The ID of the quorum in which the fault was injected."""
    notified_at: dict[str, float] = field(default_factory=dict)
    """When each survivor detected the fault."""
    resumed_at: dict[str, float] = field(default_factory=dict)
    """When each survivor first committed a step without the victim."""
    steps_without_victim: Counter[str] = field(default_factory=Counter)
    lost: Counter[str] = field(default_factory=Counter)
    """Steps that did not commit because of the fault."""
    returned_at: float | None = None
    """When the victim was restarted, or received SIGCONT."""
    return_step: int = 0
    """The survivors' step at ``returned_at``. The victim has healed once it commits a later step."""
    healed: set[str] = field(default_factory=set)
    """The victim's processes that have healed."""
    healed_at: float | None = None

    @property
    def notified_ms(self) -> list[float]:
        """Each survivor's delay in detecting the fault, omitting survivors that have not detected it."""
        return [(self.notified_at[s] - self.at) * 1000 for s in self.survivors if s in self.notified_at]

    @property
    def next_step_ms(self) -> float | None:
        """The time from the fault until every survivor had committed a step without the victim."""
        if len(self.resumed_at) < len(self.survivors):
            return None
        return (max(self.resumed_at.values()) - self.at) * 1000

    @property
    def healed_ms(self) -> float | None:
        """The time to heal, counted from the kill, or from the moment a suspended victim could run again."""
        since = self.at if self.fault.kind is Kind.KILL else self.returned_at
        return None if self.healed_at is None or since is None else (self.healed_at - since) * 1000

    @property
    def steps_lost(self) -> int:
        """Steps that the survivors had to repeat."""
        return max(self.lost.values(), default=0)


@dataclass
class Outage:
    """Training progress while the lighthouse is down, and for ``RECONNECT_S`` after it restarts."""

    at: float
    restarted_at: float | None = None
    committed: Counter[str] = field(default_factory=Counter)
    """The number of committed steps per process."""
    lost: Counter[str] = field(default_factory=Counter)
    longest_step_s: float = 0.0
    _last_step_at: dict[str, float] = field(default_factory=dict)

    def record_step(self, entry: StepFinished) -> None:
        if entry.at < self.at or (
            self.restarted_at is not None and entry.at > self.restarted_at + RECONNECT_S
        ):
            return
        counter = self.committed if entry.committed else self.lost
        counter[entry.name] += 1
        self.longest_step_s = max(
            self.longest_step_s, entry.at - self._last_step_at.get(entry.name, entry.at)
        )
        self._last_step_at[entry.name] = entry.at

    @property
    def down_s(self) -> float:
        return 0.0 if self.restarted_at is None else self.restarted_at - self.at

    @property
    def is_over(self) -> bool:
        """Whether every process has trained for long enough after the restart to count as reconnected."""
        return (
            self.restarted_at is not None
            and min(self._last_step_at.values(), default=0.0) > self.restarted_at + RECONNECT_S / 2
        )


class Stage(Enum):
    TRAINING = auto()
    """All replicas have begun to train together."""
    FAULT_INJECTED = auto()
    NOTIFIED = auto()
    """Every survivor has detected the failure."""
    RESUMED = auto()
    """Every survivor has committed a step without the victim."""
    RETURNED = auto()
    """The victim was restarted, or received SIGCONT."""
    HEALED = auto()
    LIGHTHOUSE_KILLED = auto()
    LIGHTHOUSE_RESTARTED = auto()
    ENDED = auto()


class Milestone(NamedTuple):
    at: float
    stage: Stage
    incident: Incident | None = None


class RunHistory:
    """The faults, training progress and milestones of one demo run.

    Args:
        ranks: The number of processes per replica.
        proactive: Whether the lighthouse notifies survivors of failures. If not, a survivor is considered to
            have detected a fault once a step fails or is committed without the victim.
    """

    def __init__(self, replica_ids: Sequence[str], *, proactive: bool, ranks: int = 1) -> None:
        self.replica_ids = tuple(replica_ids)
        self.ranks = ranks
        self.names = tuple([name for replica_id in replica_ids for name in self.names_of(replica_id)])
        self.incidents: list[Incident] = []
        self.outage: Outage | None = None
        self.milestones: list[Milestone] = []
        self.steps: dict[str, int] = dict.fromkeys(self.names, 0)
        self.final_entries: dict[str, TrainingFinished] = {}
        self.false_notices = 0
        """The number of failure notifications that match no injected fault."""
        self.proactive = proactive
        self._quorums: dict[str, int] = dict.fromkeys(self.names, 0)
        self._unexplained_lost_steps: defaultdict[int, Counter[str]] = defaultdict(Counter)
        """Failed steps that no injected fault explains, counted by step number and process name."""

    def names_of(self, replica_id: str) -> tuple[str, ...]:
        return tuple([display_name(replica_id, rank, self.ranks) for rank in range(self.ranks)])

    @property
    def step(self) -> int:
        """The lowest committed step of any process, ignoring a victim that has not healed yet."""
        away = self._current_incident.victims if self._current_incident else ()
        return min(step for name, step in self.steps.items() if name not in away)

    @property
    def all_training(self) -> bool:
        """Whether all processes have committed steps and are in the same quorum."""
        return all(self.steps.values()) and len(set(self._quorums.values())) == 1

    @property
    def steps_lost(self) -> int:
        """Steps that had to be repeated, whatever the reason."""
        stray = sum(max(attempts.values()) for attempts in self._unexplained_lost_steps.values())
        return stray + sum(incident.steps_lost for incident in self.incidents)

    @property
    def _current_incident(self) -> Incident | None:
        last = self.incidents[-1] if self.incidents else None
        return last if last is not None and last.healed_at is None else None

    def inject_fault(self, fault: Fault, at: float) -> None:
        assert self._current_incident is None
        victims = self.names_of(fault.replica_id)
        survivors = tuple([name for name in self.names if name not in victims])
        step = self.steps[victims[fault.rank]] + 1
        incident = Incident(fault, at, survivors, victims, step, max(self._quorums.values()))
        self.incidents.append(incident)
        self._add_milestone(at, Stage.FAULT_INJECTED, incident)

    def restore_replica(self, at: float) -> None:
        incident = self.incidents[-1]
        incident.returned_at = at
        incident.return_step = max(self.steps[s] for s in incident.survivors)
        self._add_milestone(at, Stage.RETURNED, incident)

    def lighthouse_killed(self, at: float) -> None:
        self.outage = Outage(at)
        self._add_milestone(at, Stage.LIGHTHOUSE_KILLED)

    def lighthouse_restarted(self, at: float) -> None:
        assert self.outage is not None
        self.outage.restarted_at = at
        self._add_milestone(at, Stage.LIGHTHOUSE_RESTARTED)

    def add_entry(self, entry: Entry) -> None:
        if isinstance(entry, StepFinished):
            self._on_step(entry)
        elif isinstance(entry, Notified):
            self._on_notified(entry)
        else:
            self.final_entries[entry.name] = entry
            if len(self.final_entries) == len(self.names):
                self._add_milestone(entry.at, Stage.ENDED)

    def _on_step(self, entry: StepFinished) -> None:
        incident = self._current_incident
        name = entry.name
        if self.outage is not None:
            self.outage.record_step(entry)
        if entry.committed:
            self.steps[name] = entry.step
            self._quorums[name] = entry.quorum
            if not self.milestones and self.all_training:
                self._add_milestone(entry.at, Stage.TRAINING)
        if incident is None or entry.at <= incident.at:
            self._on_step_outside_incident(entry)
        elif name in incident.survivors:
            self._on_survivor_step(incident, entry)
        elif self._has_healed(incident, entry):
            incident.healed.add(name)
            if len(incident.healed) == len(incident.victims):
                incident.healed_at = entry.at
                self._add_milestone(entry.at, Stage.HEALED, incident)

    def _on_step_outside_incident(self, entry: StepFinished) -> None:
        incident = self._current_incident
        if not entry.committed:
            # Steps that are discarded before all replicas train together do not count.
            if self.milestones:
                self._unexplained_lost_steps[entry.step][entry.name] += 1
        elif incident is not None:  # a step from before the fault, whose event log entry was read late
            incident.quorum = max(incident.quorum, entry.quorum)
            if entry.name == incident.victims[incident.fault.rank]:
                incident.step = entry.step + 1

    def _on_survivor_step(self, incident: Incident, entry: StepFinished) -> None:
        name = entry.name
        # The old quorum still included the victim, so such a step shows no effect of the fault.
        if entry.committed and entry.quorum == incident.quorum:
            return
        if not self.proactive:
            self._record_detection(incident, name, entry.at)
        if entry.committed:
            incident.steps_without_victim[name] += 1
            if name not in incident.resumed_at:
                incident.resumed_at[name] = entry.at
                if len(incident.resumed_at) == len(incident.survivors):
                    self._add_milestone(max(incident.resumed_at.values()), Stage.RESUMED, incident)
        elif name not in incident.resumed_at:
            # If one survivor commits a step that the others discard, the others must heal from it. The job
            # does not repeat the steps that they miss while healing.
            is_behind = any(self.steps.get(peer, 0) > entry.step for peer in incident.survivors)
            if not (is_behind and incident.lost[name]):
                incident.lost[name] += 1
        else:
            self._unexplained_lost_steps[entry.step][name] += 1

    @staticmethod
    def _has_healed(incident: Incident, entry: StepFinished) -> bool:
        back = incident.returned_at is not None and entry.at > incident.returned_at
        return back and entry.committed and entry.step > incident.return_step

    def _on_notified(self, entry: Notified) -> None:
        if entry.left_gracefully:
            return
        for incident in reversed(self.incidents):
            matches = entry.replica_id == incident.fault.replica_id and entry.at > incident.at
            if matches and entry.name in incident.survivors and entry.name not in incident.notified_at:
                self._record_detection(incident, entry.name, entry.at)
                return
        self.false_notices += 1

    def _record_detection(self, incident: Incident, name: str, at: float) -> None:
        if name in incident.notified_at:
            return
        incident.notified_at[name] = at
        if len(incident.notified_at) == len(incident.survivors):
            self._add_milestone(max(incident.notified_at.values()), Stage.NOTIFIED, incident)

    def _add_milestone(self, at: float, stage: Stage, incident: Incident | None = None) -> None:
        self.milestones.append(Milestone(at, stage, incident))
