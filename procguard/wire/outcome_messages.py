"""Messages about how a job ends: what launchers report, and what the lighthouse concludes.

A launch is one deliberate start of a job, including all restarts of its replicas.
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple

from procguard.wire.messages import LeaveReason, Name, Text, UInt63, optional_fields


class JobOutcome(IntEnum):
    """The result of a launch so far."""

    RUNNING = 0
    FINISHED = 1
    """A replica completed its training loop at the job's newest step."""
    STOPPED = 2
    """The job stopped on request before it finished."""
    FAILED = 3
    """No replica is running, and the job neither finished nor was stopped."""


@optional_fields()
class Departure(NamedTuple):
    """Why a replica group left the job, and at which step."""

    group: Name
    reason: LeaveReason
    step: UInt63
    attempt: Text = ""
    """Identifies one start of the group. It is equal on all ranks, and changes when the group restarts."""
    exit_code: UInt63 | None = None
    """The exit code of the group's processes, once it is known."""
    has_returned: bool = False
    """Whether the group has rejoined with new processes after this departure."""


@optional_fields()
class OutcomeView(NamedTuple):
    """The lighthouse's record of a launch's outcome and progress."""

    outcome: JobOutcome = JobOutcome.RUNNING
    step: UInt63 = 0
    """The newest committed step."""
    is_final: bool = False
    """Whether the outcome is final. If so, replicas of this launch that rejoin must not train."""
    lost_steps: UInt63 = 0
    """Committed steps that the job had to repeat. Never decreases while the lighthouse runs."""
    last_loss: Text = ""
    """Describes the job's last rollback."""
    departures: tuple[Departure, ...] = ()
    """The first few departures that determine the outcome."""


@optional_fields()
class GroupReport(NamedTuple):
    """A replica group as the launcher on one of its nodes sees it."""

    group: Name
    is_restart: bool = False
    step: UInt63 | None = None
    """The newest step that the group's current attempt has reported."""
    departure: Departure | None = None
    """The departure that the trainer reported to the launcher. The lighthouse may not have received it."""
    exit_code: UInt63 | None = None
    """The group's exit code, or None while the group is running or may be restarted."""


@optional_fields()
class LaunchReport(NamedTuple):
    """The full state of one node's launcher, which the launcher sends periodically."""

    job_id: Name
    launch_id: Name
    serial: UInt63
    """Increases with each change of ``groups``."""
    replicas: UInt63
    """The number of replicas that the launcher was configured with, across all nodes."""
    node_rank: UInt63
    may_be_late: bool
    """Whether each node generated its own ``launch_id``.

    A report with a new ``launch_id`` may then come from a node that started after the others had finished.
    """
    groups: tuple[GroupReport, ...]
    epoch: UInt63 = 0
    """The generation number of the lighthouse from which the launcher last received an ``OutcomeView``."""
    known: OutcomeView | None = None
    """The last ``OutcomeView`` that the launcher received. A restarted lighthouse recovers from this copy."""


@optional_fields()
class LaunchStatus(NamedTuple):
    """The answer to a ``LaunchReport``."""

    epoch: UInt63
    """The generation number of the lighthouse that answers."""
    serial: UInt63
    """The ``serial`` of the report that is answered."""
    record: OutcomeView | None
    """The launch's outcome.

    None while the lighthouse cannot tell whether the node belongs to a finished launch or starts a new one.
    """
    obsolete: tuple[Name, ...] = ()
    """The reported groups that have nothing left to do."""
    others_run: bool = False
    """Groups on other nodes are still running."""
