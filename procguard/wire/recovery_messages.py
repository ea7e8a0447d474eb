"""The input and output of ``lighthouse.recovery``, the recovery policy of a job without replicas.

An *attempt* is one start of the workers. After it, each node sends an ``AttemptReport``, and all receive the
same ``Decision``. A *warm* attempt forks its workers from the *standby*, a process with preloaded packages. A
*cold* one starts new interpreters. In a *takeover*, another node starts a new lighthouse.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.wire.messages import Name, Seconds, Text, UInt63, optional_fields


@optional_fields()
class RestartLimits(NamedTuple):
    """The limits on a job's restarts. A limit of None does not apply.

    Suppose that a job crashes at step 70, and resumes from step 60. If it crashes again at step 65, that
    restart was *stalled*. If it crashes before it completes a step, the restart was also *stepless*.
    """

    total: UInt63 | None = None
    """An explicit ``--max-restarts``, which the rendezvous enforces."""
    stepless: UInt63 | None = None
    """The default of ``--max-restarts``: restarts in a row that complete no step."""
    stalled: UInt63 | None = None
    """``--stalled-restarts``: restarts in a row that reach no new step."""
    is_stalled_explicit: bool = False
    """Whether the user has set ``stalled``. It then applies exactly, without extra time for an outage."""


@optional_fields()
class AttemptReport(NamedTuple):
    """What one node has seen of its last attempt."""

    limits: RestartLimits = RestartLimits()
    ran_s: Seconds = 0.0
    """The attempt's length, including the pause before it."""
    trained_s: Seconds = 0.0
    """The time from its first step to its last."""
    earlier_launches_s: Seconds = 0.0
    """How long the job's earlier launches have trained."""
    last_step: UInt63 | None = None
    has_timers: bool = False
    """Whether a worker has set a torchelastic watchdog timer, which can show progress without steps."""
    has_renewed_timer: bool = False
    """Whether a worker has renewed such a timer, which counts like reaching a new step."""
    has_resumed: bool = False
    """Whether the workers have begun to load a snapshot, which then led to no step."""
    ran_out_of_memory: bool = False
    """Whether the OOM killer has ended the attempt, in a job that takes snapshots."""
    has_nan: bool = False
    """Whether the workers have asked to go back, because their weights are NaN."""
    has_repeated_nan: bool = False
    nan_rank: UInt63 | None = None
    """A rank whose own gradients were not finite in the repeated step."""


@optional_fields("has_broken_link")
class OpenIncident(NamedTuple):
    """The failures since the job last reached a new step."""

    failures: UInt63 = 0
    stalled_restarts: UInt63 = 0
    stepless_failures: UInt63 = 0
    """The failures since any step was completed, even a repeated one."""
    failed_resumes: UInt63 = 0
    """The stepless failures in which the workers had loaded a snapshot."""
    lasted_s: Seconds = 0.0
    """The incident's duration, without the attempts after which a node was replaced."""
    nodes: tuple[Name, ...] = ()
    """The nodes on which the failures began."""
    replaced: tuple[Name, ...] = ()
    """The nodes that the job has left, even if it has taken them back."""
    has_failed_warm: bool = False
    """Whether a warm attempt has failed before its first step."""
    has_broken_link: bool = False
    """Whether the job has had to keep both ends of a broken link."""


@optional_fields()
class JobHistory(NamedTuple):
    """What the policy remembers besides the ``NodeHistory``.

    The last three fields are countdowns, and 0 means that they do not apply. For example, an OOM kill sets
    ``buffers_blamed_s`` to 24 hours, and the job runs without its shared memory for snapshots. If memory runs
    out even so, the buffers are cleared of blame: they return, and ``buffers_cleared_s`` starts instead.
    """

    trained_s: Seconds = 0.0
    earlier_launches_s: Seconds = 0.0
    highest_step: UInt63 | None = None
    has_timers: bool = False
    incident: OpenIncident = OpenIncident()
    standby_blamed_s: Seconds = 0.0
    """How much longer restarts are cold."""
    buffers_blamed_s: Seconds = 0.0
    """How much longer attempts get no snapshot buffers."""
    buffers_cleared_s: Seconds = 0.0
    """How much longer the script itself is taken to cause OOM kills."""


@optional_fields()
class Decision(NamedTuple):
    """How to run an attempt. Every node has a copy, so the history survives a takeover."""

    reason: Text = ""
    is_escalation: bool = False
    """Whether the console shows ``reason``. Other lines describe plain restarts and replaced nodes."""
    ends_job: bool = False
    pause_s: Seconds = 0.0
    is_cold: bool = False
    is_cold_retry: bool = False
    """Whether this attempt differs from a failed warm one only in being cold."""
    uses_older_state: bool = False
    frees_memory: bool = False
    """Whether the attempt has neither snapshot buffers nor a default standby."""
    retries_nan: bool = False
    """Whether a NaN that returns in the repeated steps leads to another restart."""
    has_spare: bool = False
    """Whether a node waits that has not failed in this incident."""
    history: JobHistory = JobHistory()
