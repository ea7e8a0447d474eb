"""The status that the lighthouse (the quorum server) reports to dashboards and scripts.

A *member* is a replica that has joined a job. An *incident* is a member's failure or voluntary departure.
Other problems, such as stalls, are recorded separately as *health incidents*. Times are in seconds, and
``age_s`` is the time since an event.

A ``Snapshot`` here is that status, and not a copy of the training state. ``optional_fields`` names the fields
that a sender of an earlier release may omit.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, NamedTuple

from msgspec import Meta

from procguard.wire.account_messages import Account
from procguard.wire.diagnosis_messages import SavedState
from procguard.wire.messages import (
    CAPABILITY_LEVEL,
    Cause,
    Divergence,
    Fraction,
    Incarnation,
    Name,
    Notice,
    Phase,
    Process,
    QuorumId,
    QuorumWaiting,
    Seconds,
    Settings,
    Text,
    UInt63,
    optional_fields,
)
from procguard.wire.outcome_messages import OutcomeView
from procguard.wire.rendezvous_messages import RoundAssignment, RunStatus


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
    group_rank: UInt63
    suspect: bool
    beat_age_s: Seconds
    """Time since the rank's last heartbeat."""
    step: UInt63
    phase: Phase
    process: Process


class StragglerView(NamedTuple):
    """A replica that is consistently slower than the others."""

    factor: Seconds
    """The straggler's compute time divided by the median compute time of the job's replicas."""
    cost: Fraction
    """The fraction of each step that the other replicas spend waiting for the straggler."""


class QuarantineView(NamedTuple):
    """A replica that is excluded from quorums because it caused steps to fail.

    To be readmitted, it must pass a test, which consists of trial steps that it runs alone and a check of its
    connections to its peers.
    """

    reason: Text
    age_s: Seconds
    strikes: UInt63
    """How many times the replica has recently been quarantined or has failed a readmission test."""
    retry_in_s: Seconds | None
    """Time until the next readmission test, or None if the replica is excluded permanently and must exit."""


@optional_fields("stop_reason", "compute_s", "straggler", "quarantine")
class MemberView(NamedTuple):
    replica_id: Name
    state: MemberState
    in_state_s: Seconds
    """Time since ``state`` last changed."""
    step: UInt63
    incarnation: Incarnation
    group_world_size: UInt63
    ranks: tuple[RankView, ...]
    """The ranks that have registered with the lighthouse, sorted by group rank."""
    waiting: bool
    """Whether the member has a pending quorum request."""
    cause: Cause | None
    stop_reason: Text = ""
    """Why the member is scheduled to stop after its next step, or empty."""
    compute_s: Seconds | None = None
    """The typical step time of the member's slowest rank, excluding waits. None if not reported."""
    straggler: StragglerView | None = None
    quarantine: QuarantineView | None = None


@optional_fields("stands")
class QuorumView(NamedTuple):
    quorum_id: QuorumId
    age_s: Seconds
    replica_ids: tuple[Name, ...]
    stands: bool = False
    """Whether this is a *standing* quorum: one that its members reuse for many steps without new requests."""


class NoticeView(NamedTuple):
    age_s: Seconds
    notice: Notice


class DivergenceView(NamedTuple):
    age_s: Seconds
    divergence: Divergence


@optional_fields("undetected_s")
class IncidentView(NamedTuple):
    """The effect of one incident on its job.

    Unless stated otherwise, times are measured from when the other members were notified. A field is None
    until its event has happened. If incidents overlap, each one reports the full ``steps_lost`` and
    ``seconds_lost``.
    """

    number: UInt63
    """A per-job sequence number, which resets when the lighthouse restarts."""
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
    silent_s: Seconds
    """Time from the member's last heartbeat to the notification: an upper bound on the detection latency."""
    told_count: UInt63
    """The number of ranks that were told about the incident."""
    next_quorum_s: Seconds | None
    """Time until the other members had a quorum without this member."""
    next_step_s: Seconds | None
    """Time until the first step without this member was committed."""
    next_step: UInt63 | None
    """The number of the first step that was committed without this member."""
    steps_lost: UInt63
    """The number of steps that were discarded before the next commit."""
    seconds_lost: Seconds
    """Time spent on discarded steps or waiting for a quorum."""
    healed_s: Seconds | None
    """Time until the replica had rejoined and caught up."""
    healed_steps: UInt63 | None
    """The number of steps from the incident through the first commit of the rejoined replica."""
    undetected_s: Seconds = 0.0
    """How long the member had been hung or silent before the notification. 0 for an exit."""


@optional_fields("seconds_settled")
class CostView(NamedTuple):
    """The total cost of a job's incidents since the lighthouse started. Overlapping losses count once."""

    failures: UInt63
    departures: UInt63
    steps_lost: UInt63
    seconds_lost: Seconds
    observed_s: Seconds
    """Time since the job's first quorum. The clock pauses while the job is finished or gracefully stopped."""
    training_ratio: Fraction | None
    """The effective training time ratio, ``1 - seconds_lost / observed_s``; None before the first quorum."""
    seconds_settled: Seconds | None = None
    """``seconds_lost`` without the provisional cost of any ongoing outage. This value never decreases.

    None if the lighthouse is from an earlier release.
    """


@optional_fields("step", "mirrored_step", "round", "drain_obstacle")
class RunView(NamedTuple):
    """The status of a torchrun-style elastic job, whose members are nodes rather than replicas."""

    status: RunStatus
    nodes: tuple[Name, ...]
    """The nodes of the last round, by group rank."""
    step: UInt63 = 0
    mirrored_step: UInt63 | None = None
    """The step to which the loss of a node would take the job back, or None if it has no mirrors."""
    round: RoundAssignment | None = None
    drain_obstacle: Text = ""
    """Why no node can be drained now, or empty."""


class HealthState(IntEnum):
    """Whether a job is making progress."""

    STARTING = 0
    """No step has been committed yet."""
    TRAINING = 1
    PAUSED = 2
    """A replica has suspended hang detection, for example during an evaluation or a checkpoint."""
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
    """A per-job sequence number, which resets when the lighthouse restarts."""
    kind: HealthIncidentKind
    replica_id: Text
    """The replica that caused the stall or was quarantined, or empty."""
    reason: Text
    step: UInt63
    age_s: Seconds
    """Time since the incident began."""
    duration_s: Seconds | None
    """The incident's duration, or None while it is ongoing."""


@optional_fields("expected_replicas")
class HealthView(NamedTuple):
    """Whether a job is making progress, with its step statistics."""

    state: HealthState
    reason: Text
    in_state_s: Seconds = 0.0
    step: UInt63 = 0
    """The number of committed steps."""
    commit_age_s: Seconds | None = None
    """Time since the last commit, or None if there has been none since the lighthouse started."""
    step_s: Seconds | None = None
    """The usual time per step."""
    stall_after_s: Seconds | None = None
    """The job counts as stalled after this long without a commit, excluding time in ``PAUSED``."""
    failed_steps: UInt63 = 0
    """Attempted steps that did not commit. Never decreases."""
    goodput: Fraction | None = None
    """The fraction of the job's total replica time that went into committed steps.

    Stalls, failed steps and missing replicas all count as lost time. None before the first commit.
    """
    stalled_s: Seconds = 0.0
    """Total duration of all stalls."""
    waited_for: tuple[Name, ...] = ()
    """During a stall, the first few replicas that the others wait for."""
    stack: Text = ""
    """The Python stack of the first replica in ``waited_for``, innermost frame last, or empty if unknown."""
    history: tuple[ThroughputSample, ...] = ()
    """The job's throughput, oldest first. Adjacent samples are merged to bound the length."""
    incidents: tuple[HealthIncidentView, ...] = ()
    """The most recent health incidents, newest first."""
    quarantines: UInt63 = 0
    """Number of quarantines since the lighthouse started."""
    expected_replicas: UInt63 | None = None
    """The size of the full job, including replicas that are down or never started, if it is known."""


@optional_fields("divergence", "incidents", "cost", "run", "health", "outcome", "saved", "account")
class JobView(NamedTuple):
    job_id: Name
    min_replicas: UInt63
    seq: UInt63
    """The sequence number of the job's latest broadcast of failure notifications."""
    members: tuple[MemberView, ...]
    quorum: QuorumView | None
    waiting: QuorumWaiting | None
    """Why the next quorum has not formed yet."""
    notices: tuple[NoticeView, ...]
    divergence: DivergenceView | None = None
    """The last time that replicas were found to have different training states."""
    incidents: tuple[IncidentView, ...] = ()
    """The most recent incidents, newest first."""
    cost: CostView | None = None
    """None if the lighthouse is from an earlier release."""
    run: RunView | None = None
    """Set only for an elastic job."""
    health: HealthView | None = None
    """None for an elastic job, or if the lighthouse is from an earlier release."""
    outcome: OutcomeView | None = None
    """The outcome of the job's latest launch. None for an elastic job or an older lighthouse."""
    saved: SavedState | None = None
    """The latest snapshot and checkpoint of any replica. None unless the job uses built-in checkpoints."""
    account: Account | None = None
    """What the job's launchers have last reported, if any do."""


class Counter(NamedTuple):
    name: Name
    value: UInt63


class Snapshot(NamedTuple):
    """The reply to a ``SnapshotRequest``. It omits checkpoint addresses and the processes' unique tokens."""

    epoch: UInt63
    """Increases with every start of the lighthouse. It is not a training epoch."""
    uptime_s: Seconds
    settings: Settings
    jobs: tuple[JobView, ...]
    counters: tuple[Counter, ...]
