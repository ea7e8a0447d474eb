"""The lighthouse's health records for each job and member."""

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
FIRST_STEPS_S = 60.0


class HealthOptions(NamedTuple):
    """Settings for stall detection and quarantine. ``configs/lighthouse.yaml`` describes each one."""

    stall_timeout_s: float = 0.0
    quarantine_after: int = 3
    quarantine_backoff_s: float = 2.0
    quarantine_probes: int = 5
    evict_stragglers: bool = False


@dataclass(eq=False)
class HealthIncident:
    number: int
    kind: HealthIncidentKind
    replica_id: str
    reason: str
    step: int
    began_at: float
    ended_at: float | None = None

    def view(self, now: float) -> HealthIncidentView:
        duration_s = None if self.ended_at is None else self.ended_at - self.began_at
        reason, age_s = self.reason[:REASON_MAX], now - self.began_at
        return HealthIncidentView(
            self.number, self.kind, self.replica_id, reason, self.step, age_s, duration_s
        )


@dataclass(eq=False)
class Quarantine:
    """One period in which a member is kept out of quorums.

    The member meanwhile runs *trial steps*, alone and without committing. Its readmission depends on these
    steps and on a *probe*, which tests its connections to its peers. See the ``quarantine`` module.
    """

    blame: Blame
    incident: HealthIncident
    backoff_s: float
    """The wait before the first probe. It doubles with each strike (a quarantine or a failed probe)."""
    probe_at: float
    clean_steps: int = 0
    """Consecutive trial steps without a fault."""
    has_passed_trial: bool = False
    """Whether at least one trial step ran without a fault."""
    strikes: int = 0
    """The member's strikes during this period."""
    trial_failed: bool = False
    """Whether the most recent trial step showed a fault."""
    is_probing: bool = False
    is_final: bool = False
    """Whether the member has failed too many probes and must exit."""


@dataclass(eq=False)
class MemberHealth:
    """The health record of one member of a job. A restarted replica starts with a clean record."""

    request: Participant | None = None
    """The member's most recent quorum request."""
    report: StepReport | None = None
    """The report in ``request``. A replica of an earlier release sends none, and is never quarantined."""
    asked_at: float = 0.0
    """When the lighthouse received ``request``."""
    is_current: bool = False
    """Whether the member holds the job's newest state.

    Also True if it is one step behind because only some of its peers committed the last step.
    """
    score: float = 0.0
    """The member's blame score, which leads to a quarantine when it reaches ``quarantine_after``.

    The score rises when the member causes a step to fail without reporting an error. It falls with each
    commit.
    """
    errors: int = 0
    """The number of errors that the member has reported since its last commit."""
    extra_errors: int = 0
    """How many errors above ``quarantine_after`` are tolerated, because the member has recovered before."""
    is_at_fault: bool = False
    """Whether the member itself, rather than its training data, is known to cause its errors."""
    missed: tuple[int, StepReport] | None = None
    """Set if a peer timed out in a step, and this member had not yet requested the next quorum.

    Holds the ID of that step's quorum (``QuorumId.packed``) and the peer's report.
    """
    strikes: int = 0
    has_error_strikes: bool = False
    """Whether the member's last quarantine was for reported errors. If so, a commit resets ``strikes``."""
    has_healed_for_errors: bool = False
    """Whether the member was readmitted in order to heal, and has not committed a step since."""
    must_heal: bool = False
    """Whether the next quorum forces the member to load a peer's state.

    A forced heal is used instead of a quarantine if the job cannot continue without the member.
    """
    forced_heal_at: float = -inf
    readmitted_at: float = -inf
    quarantine: Quarantine | None = None
    straggler: StragglerView | None = None
    straggler_since: tuple[float, int] = (0.0, 0)
    """The time and the job's commit count when the member became a straggler."""
    eviction: Blame | None = None
    """Why the member will be quarantined when the next quorum forms."""
    first_commit: float = -inf
    """The job's commit count when the member entered its first quorum.

    It stays ``-inf`` if an earlier lighthouse formed that quorum.
    """
    first_steps_s: float = FIRST_STEPS_S
    """How long the member may take for each of its first steps before it is evicted as hung.

    The value is kept when the member rejoins without a restart.
    """


@dataclass(eq=False)
class Stall:
    incident: HealthIncident
    observed_s: float
    """How long the job had run, counted from its first quorum, when the stall began."""
    seconds_lost: float
    """The time that the job had lost to failures and departures when the stall was detected.

    It includes only losses whose amount was already final.
    """
    stack: str = ""
    stack_of: str = ""
    """The ID of the replica whose stack trace is in ``stack``."""


@dataclass(eq=False)
class JobHealth:
    progress: Progress = field(default_factory=Progress)
    history: History = field(default_factory=History)
    batches: Batches = field(default_factory=Batches)
    """The training batches of the current step that have failed."""
    state: HealthState = HealthState.STARTING
    state_since: float | None = None
    checked_at: float | None = None
    quorum: Quorum | None = None
    """The last quorum that this lighthouse formed."""
    formed_at: float = 0.0
    is_reviewed: bool = True
    """Whether the reports about the last step of ``quorum`` have been evaluated."""
    is_aborted: bool = False
    """Whether the members of ``quorum`` were told to abort because one of them failed the step."""
    reviewed_commits: int = 0
    """The job's commit count when the members' step reports were last evaluated."""
    form_at: float = -inf
    """The earliest time for the next quorum. Used to back off if steps keep failing but no member is
    quarantined.
    """
    failure: str = ""
    """Why the last failed step failed."""
    failed_links: frozenset[Link] = frozenset()
    probed_commits: int = 0
    """The job's commit count when ``failed_links`` was measured."""
    stall: Stall | None = None
    stalled_s: float = 0.0
    stall_cost_s: float = 0.0
    """The part of ``stalled_s`` that is not already charged to a failure or departure."""
    incidents: deque[HealthIncident] = field(default_factory=lambda: deque(maxlen=INCIDENTS_MAX))
    quarantines: int = 0
    in_quarantine: int = 0
    """An upper bound for the number of members in quarantine."""

    def add_incident(
        self, kind: HealthIncidentKind, replica_id: str, reason: str, at: float
    ) -> HealthIncident:
        number = self.incidents[-1].number + 1 if self.incidents else 1
        incident = HealthIncident(number, kind, replica_id, clipped(reason), self.progress.step, at)
        self.incidents.append(incident)
        return incident

    @property
    def cut(self) -> frozenset[Link]:
        """The connections between members that have failed a probe since the last commit."""
        return self.failed_links if self.probed_commits == self.progress.commits else frozenset()
