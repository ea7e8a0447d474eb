"""The state of a lighthouse and its jobs, as shown to dashboards and scripts.

Like all messages, these are ``NamedTuple`` classes with bounded fields. See ``messages``.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, NamedTuple

from msgspec import Meta

from procguard.wire.diagnosis_messages import SavedState
from procguard.wire.messages import (
    CAPABILITY_LEVEL,
    Cause,
    Divergence,
    Incarnation,
    Name,
    Notice,
    Phase,
    Process,
    QuorumId,
    QuorumWaiting,
    Seconds,
    Settings,
    Share,
    Text,
    UInt63,
    optional_fields,
)
from procguard.wire.outcome_messages import OutcomeView
from procguard.wire.rendezvous_messages import RunStatus


@optional_fields("capability_level")
class SnapshotRequest(NamedTuple):
    job_id: Annotated[str, Meta(max_length=255)]
    """Empty selects all jobs."""
    capability_level: UInt63 = CAPABILITY_LEVEL
    """Tells the lighthouse which enum values the sender's release can decode."""


class MemberState(IntEnum):
    ALIVE = 0
    SUSPECT = 1
    """A rank is disconnected or unresponsive, but the member has not been marked as failed yet."""
    FAILED = 2
    LEFT = 3


class RankView(NamedTuple):
    """One process of a member."""

    group_rank: UInt63
    suspect: bool
    beat_age_s: Seconds
    step: UInt63
    phase: Phase
    process: Process


class StragglerView(NamedTuple):
    """A replica that consistently computes for longer than the others."""

    factor: Seconds
    """The straggler's compute time divided by the median compute time of the job's replicas."""
    cost: Share
    """The share of each step that the other replicas spend waiting for the straggler."""


class QuarantineView(NamedTuple):
    """A replica that is kept out of quorums because it prevented commits.

    A *probe* is the test for readmission. It checks the results of trial steps that the replica runs alone,
    and then the replica's connections to its peers.
    """

    reason: Text
    age_s: Seconds
    strikes: UInt63
    """The number of quarantines and failed probes since the replica last trained without a fault."""
    retry_in_s: Seconds | None
    """Time until the next probe. None if the replica will not be readmitted and must exit with code 94."""


@optional_fields("stop_reason", "compute_s", "straggler", "quarantine")
class MemberView(NamedTuple):
    replica_id: Name
    state: MemberState
    in_state_s: Seconds
    step: UInt63
    incarnation: Incarnation
    group_world_size: UInt63
    ranks: tuple[RankView, ...]
    """The ranks that have sent a Hello, sorted by group rank."""
    waiting: bool
    """Whether the member has a pending quorum request."""
    cause: Cause | None
    stop_reason: Text = ""
    """Why the member is scheduled to stop after its next step, or empty."""
    compute_s: Seconds | None = None
    """The typical compute time per step of the member's slowest rank, without waits. None if not reported."""
    straggler: StragglerView | None = None
    quarantine: QuarantineView | None = None


@optional_fields("stands")
class QuorumView(NamedTuple):
    quorum_id: QuorumId
    age_s: Seconds
    replica_ids: tuple[Name, ...]
    stands: bool = False
    """Whether this is a standing quorum, which its members reuse without a request per step."""


class NoticeView(NamedTuple):
    age_s: Seconds
    notice: Notice


class DivergenceView(NamedTuple):
    age_s: Seconds
    divergence: Divergence


class IncidentView(NamedTuple):
    """The effect of one member's failure or departure on its job.

    Times are measured from when the other members were notified of the incident. A field is None until the
    event that it measures has happened.
    """

    number: UInt63
    """Counts the job's incidents since the lighthouse started."""
    replica_id: Name
    incarnation: Incarnation
    departure: bool
    """True if the member left, and False if it failed."""
    cause: Cause
    step: UInt63
    """The member's last known step."""
    hosts: tuple[Text, ...]
    """The first few hosts that the member ran on, or empty if unknown."""
    age_s: Seconds
    """Time since the notification."""
    silent_s: Seconds
    """Time from the member's last heartbeat to the notification. Any process exit lies in this interval."""
    told_count: UInt63
    """The number of ranks that were notified."""
    next_quorum_s: Seconds | None
    """Time until the other members had a quorum without this member."""
    next_step_s: Seconds | None
    """Time until the first step without this member was committed."""
    next_step: UInt63 | None
    """The number of the first step that was committed without this member."""
    steps_lost: UInt63
    """Steps discarded before the next commit. Overlapping incidents report the same steps."""
    seconds_lost: Seconds
    """Time spent on lost steps or waiting for a quorum. Overlapping incidents report the same time."""
    healed_s: Seconds | None
    """Time until the same replica ID had rejoined and was up to date."""
    healed_steps: UInt63 | None
    """Steps committed from the incident up to and including the step that healed the replica."""


@optional_fields("seconds_settled")
class CostView(NamedTuple):
    """What all incidents of a job have cost since the lighthouse started. Nothing is counted twice."""

    failures: UInt63
    departures: UInt63
    steps_lost: UInt63
    seconds_lost: Seconds
    observed_s: Seconds
    """Time since the first quorum, excluding the time from a graceful end of the job to its next quorum."""
    training_ratio: Share | None
    """The effective training time ratio, ``1 - seconds_lost / observed_s``; None before the first quorum."""
    seconds_settled: Seconds | None = None
    """The part of ``seconds_lost`` that is final and never decreases.

    The remainder of ``seconds_lost`` is provisional. None if the lighthouse is from an earlier release.
    """


class RunView(NamedTuple):
    """An elastic job: its members are agents, which form rendezvous rounds instead of quorums."""

    status: RunStatus
    nodes: tuple[Name, ...]
    """The nodes of the last round, by group rank."""


class HealthState(IntEnum):
    """Whether a job commits steps."""

    STARTING = 0
    """No step has been committed yet."""
    TRAINING = 1
    PAUSED = 2
    """A replica has declared a pause, such as an evaluation or a checkpoint."""
    DEGRADED = 3
    """Steps commit, but a replica is missing, quarantined or a straggler."""
    STALLED = 4
    """The job is unfinished but is not committing steps."""
    FINISHED = 5
    """All replicas have left, because the job finished or was stopped. ``JobView.outcome`` says which."""


class ThroughputSample(NamedTuple):
    """The steps that were committed in one interval."""

    age_s: Seconds
    """Time since the end of the interval."""
    duration_s: Seconds
    """Always positive."""
    steps: UInt63
    replicas: UInt63
    """Size of the quorum at the end of the interval."""


class HealthIncidentKind(IntEnum):
    STALL = 0
    QUARANTINE = 1
    BAD_BATCH = 2


class HealthIncidentView(NamedTuple):
    """A stall, a quarantine, or a batch that failed on several replicas."""

    number: UInt63
    """Counts the job's health incidents since the lighthouse started."""
    kind: HealthIncidentKind
    replica_id: Text
    """The replica that was waited for or quarantined. Empty if there is none."""
    reason: Text
    step: UInt63
    age_s: Seconds
    """Time since the incident began."""
    duration_s: Seconds | None
    """The incident's duration, or None while it is ongoing."""


@optional_fields()
class HealthView(NamedTuple):
    """A job's health, judged by its committed steps."""

    state: HealthState
    reason: Text
    in_state_s: Seconds = 0.0
    step: UInt63 = 0
    """The number of committed steps."""
    commit_age_s: Seconds | None = None
    """Time since the last commit. None: this lighthouse has not seen one."""
    step_s: Seconds | None = None
    """The usual time per step."""
    stall_after_s: Seconds | None = None
    """The time without a commit after which the job counts as stalled. Declared pauses are not counted."""
    failed_steps: UInt63 = 0
    """Attempted steps that did not commit. Never decreases."""
    goodput: Share | None = None
    """The fraction of time spent on committed steps, averaged over all replicas that the job should have.

    Stalls, failed steps and missing replicas lower the goodput. None before the first commit.
    """
    stalled_s: Seconds = 0.0
    """Total duration of all stalls."""
    waited_for: tuple[Name, ...] = ()
    """During a stall, the first few replicas that the others wait for."""
    stack: Text = ""
    """The Python stack of the first replica in ``waited_for``, innermost frame last, or empty if unknown."""
    history: tuple[ThroughputSample, ...] = ()
    """Oldest first. Neighboring intervals are merged to keep the number bounded."""
    incidents: tuple[HealthIncidentView, ...] = ()
    """The most recent health incidents, newest first."""
    quarantines: UInt63 = 0
    """Number of quarantines since the lighthouse started."""


@optional_fields("divergence", "incidents", "cost", "run", "health", "outcome", "saved")
class JobView(NamedTuple):
    job_id: Name
    min_replicas: UInt63
    seq: UInt63
    """The sequence number of the job's latest batch of failure notifications."""
    members: tuple[MemberView, ...]
    quorum: QuorumView | None
    waiting: QuorumWaiting | None
    """Why the next quorum has not formed yet."""
    notices: tuple[NoticeView, ...]
    divergence: DivergenceView | None = None
    """The most recent divergence."""
    incidents: tuple[IncidentView, ...] = ()
    """The most recent incidents, newest first."""
    cost: CostView | None = None
    """The total cost of the job's incidents. None if the lighthouse is from an earlier release."""
    run: RunView | None = None
    """None unless the job is an elastic run."""
    health: HealthView | None = None
    """The job's health. None for an elastic run, or if the lighthouse is from an earlier release."""
    outcome: OutcomeView | None = None
    """The job's outcome since it was last started. None for an elastic run or an older lighthouse."""
    saved: SavedState | None = None
    """The newest saved state across all replicas. None unless the job uses built-in checkpoints."""


class Counter(NamedTuple):
    name: Name
    value: UInt63


class Snapshot(NamedTuple):
    """The lighthouse's state for dashboards and scripts.

    It contains neither checkpoint addresses nor the tokens (unique IDs) that identify the ranks' processes.
    """

    epoch: UInt63
    """The lighthouse's generation number, not a training epoch."""
    uptime_s: Seconds
    settings: Settings
    jobs: tuple[JobView, ...]
    counters: tuple[Counter, ...]
