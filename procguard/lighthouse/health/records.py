"""The state that the lighthouse (the quorum server) keeps to detect stalled jobs and faulty replicas.

A *member* is a replica that has joined a job. A member that keeps making steps fail is *quarantined*, that
is, excluded from quorums. To *heal* is to load the training state from a peer.

The decisions are elsewhere: ``review`` counts errors and blame, ``quarantine`` excludes and readmits members,
``hangs`` evicts hung ones, and ``assessment`` derives the job's state.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from procguard.lighthouse.health.attribution import Blame, Link
from procguard.lighthouse.health.batches import Batches
from procguard.lighthouse.health.progress import History, Progress
from procguard.wire.messages import Participant, Quorum, StepReport, clipped
from procguard.wire.snapshot_messages import (
    HealthIncidentKind,
    HealthIncidentView,
    HealthState,
    StragglerView,
)

INCIDENTS_MAX = 50
REASON_MAX = 500
WARMUP_TIMEOUT_S = 60.0


class HealthOptions(NamedTuple):
    """Settings for stall detection and quarantine. ``configs/lighthouse.yaml`` describes each one."""

    stall_timeout_s: float = 0.0
    quarantine_after: int = 3
    quarantine_backoff_s: float = 2.0
    quarantine_probes: int = 5
    evict_stragglers: bool = False


@dataclass(eq=False)
class HealthIncident:
    """A stall, a quarantine or a bad batch, as listed in the job's status."""

    number: int
    kind: HealthIncidentKind
    replica_id: str
    reason: str
    step: int
    began_at: float
    ended_at: float | None = None

    def view(self, now: float) -> HealthIncidentView:
        duration_s = None if self.ended_at is None else self.ended_at - self.began_at
        reason = self.reason[:REASON_MAX]
        age_s = now - self.began_at
        return HealthIncidentView(
            self.number, self.kind, self.replica_id, reason, self.step, age_s, duration_s
        )


@dataclass(eq=False)
class Quarantine:
    """One quarantine of a member.

    While in quarantine, the member runs *trial steps*: it trains alone and commits nothing. It is readmitted
    when it passes a *probe*, which checks the trial steps and the member's connectivity to its peers.
    Entering quarantine and failing a probe each count as one *strike*.
    """

    blame: Blame
    incident: HealthIncident
    backoff_s: float
    """The initial delay between probes. The delay doubles with each strike."""
    probe_at: float
    clean_steps: int = 0
    """The number of consecutive successful trial steps."""
    has_passed_trial: bool = False
    strikes: int = 0
    trial_failed: bool = False
    is_probing: bool = False
    is_final: bool = False
    """Whether the member has failed too many probes and must exit."""


class MissedQuorum(NamedTuple):
    """A step in which a peer timed out, after which the next quorum formed without a member."""

    quorum_id: int
    """The packed ID of the quorum in which the timeout occurred."""
    peer_report: StepReport


@dataclass(eq=False)
class MemberHealth:
    """The health record of one member of a job. A restarted replica starts with a clean record."""

    last_request: Participant | None = None
    """The member's most recent quorum request. Unlike ``Member.request``, it stays once answered."""
    report: StepReport | None = None
    """The step report in ``last_request``. Older releases send none, and are never quarantined."""
    asked_at: float = 0.0
    """When the lighthouse received ``last_request``."""
    is_current: bool = False
    """Whether the member has the job's newest training state.

    This stays True if the member falls one step behind, which happens when only some replicas commit a step.
    """
    score: float = 0.0
    """The blame score. The member is quarantined when this reaches ``quarantine_after``.

    It rises when the member is blamed for a failed step, and decays with each commit. Errors that the member
    reports itself are counted in ``errors`` instead.
    """
    errors: int = 0
    """The number of errors that the member has reported since its last commit."""
    extra_errors: int = 0
    """How many errors the member may report beyond ``quarantine_after``. Grows after transient errors."""
    is_at_fault: bool = False
    """Whether the member's errors are blamed on the member itself rather than on bad training data."""
    missed_quorum: MissedQuorum | None = None
    wrong_results: list[int] = field(default_factory=list)
    """The job's commit count at each of the member's recent wrong results."""
    strikes: int = 0
    """The strikes of all recent quarantines, whereas ``Quarantine.strikes`` counts those of one."""
    was_quarantined_for_errors: bool = False
    """Whether the member's last quarantine was for errors. If so, its next commit resets ``strikes``."""
    has_tried_healing: bool = False
    """Whether a heal was already tried to fix the member's errors. Reset when the member commits a step."""
    must_heal: bool = False
    """Whether the member must heal in the next quorum.

    Set for a faulty member that cannot be quarantined because the job needs it.
    """
    forced_heal_at: float = -inf
    readmitted_at: float = -inf
    quarantine: Quarantine | None = None
    straggler: StragglerView | None = None
    straggler_since: tuple[float, int] = (0.0, 0)
    """The time and the job's commit count when the member became a straggler."""
    pending_blame: Blame | None = None
    """If set, the member will be quarantined or healed for this reason when the next quorum forms."""
    commits_at_join: float = -inf
    """The job's commit count when the member joined its first quorum, or ``-inf`` if unknown."""
    warmup_timeout_s: float = WARMUP_TIMEOUT_S
    """How long the member may keep its peers waiting during its first steps without being treated as hung.

    The value doubles whenever the member is removed from the job as hung during those steps. The new value
    applies if the same process rejoins.
    """


@dataclass(eq=False)
class Stall:
    """An ongoing period in which the job commits no step."""

    incident: HealthIncident
    observed_s: float
    """The job's total running time when the stall began."""
    prior_loss_s: float
    """The time already lost to failures and departures when this stall was detected.

    It excludes any wait for a quorum that was still in progress at that moment.
    """
    stack: str = ""
    stack_replica_id: str = ""


class Dropout(NamedTuple):
    """A replica that failed, or was left out of a quorum, since the last commit."""

    replica_id: str
    cause: str
    at: float


@dataclass(eq=False)
class JobHealth:
    """The health record of one job."""

    progress: Progress = field(default_factory=Progress)
    history: History = field(default_factory=History)
    batches: Batches = field(default_factory=Batches)
    state: HealthState = HealthState.STARTING
    state_since: float | None = None
    checked_at: float | None = None
    quorum: Quorum | None = None
    """The last quorum that this lighthouse formed."""
    formed_at: float = 0.0
    is_reviewed: bool = True
    """Whether the members' step reports for ``quorum`` have been checked for failures."""
    is_aborted: bool = False
    """Whether the members of ``quorum`` were told to abort because one of them failed the step."""
    reviewed_commits: int = 0
    """The job's commit count when step reports were last checked."""
    backoff_until: float = -inf
    """No quorum forms before this time. Used to back off while steps keep failing."""
    failure: str = ""
    """The cause of the most recent failed step."""
    failed_links: frozenset[Link] = frozenset()
    probed_commits: int = 0
    """The job's commit count when ``failed_links`` was measured."""
    stall: Stall | None = None
    dropout: Dropout | None = None
    stalled_s: float = 0.0
    stall_cost_s: float = 0.0
    """The part of ``stalled_s`` that is not already counted as time lost to a failure or departure."""
    incidents: deque[HealthIncident] = field(default_factory=lambda: deque(maxlen=INCIDENTS_MAX))
    quarantines: int = 0
    in_quarantine: int = 0
    """An upper bound on the number of quarantined members, used to skip a scan when there are none."""

    def record_dropout(self, replica_id: str, cause: str, now: float) -> None:
        self.dropout = self.dropout or Dropout(replica_id, cause, now)

    def add_incident(
        self, kind: HealthIncidentKind, replica_id: str, reason: str, at: float
    ) -> HealthIncident:
        number = self.incidents[-1].number + 1 if self.incidents else 1
        incident = HealthIncident(number, kind, replica_id, clipped(reason), self.progress.step, at)
        self.incidents.append(incident)
        return incident

    @property
    def current_failed_links(self) -> frozenset[Link]:
        """``failed_links``, or an empty set if the job has committed a step since they were probed."""
        return self.failed_links if self.probed_commits == self.progress.commits else frozenset()
