"""Messages with which launchers and the lighthouse (the quorum server) agree on how a job has ended.

A *launcher* is the process on each node that starts and restarts that node's replica groups. A *launch* is
one start of a job by the user, including all automatic restarts. An *epoch* identifies one start of the
lighthouse.
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple

from procguard.wire.messages import LeaveReason, Name, Text, UInt63, optional_fields


class JobOutcome(IntEnum):
    """The result of a launch so far."""

    RUNNING = 0
    FINISHED = 1
    """An up-to-date replica completed its training loop."""
    STOPPED = 2
    """The job stopped on request before it finished."""
    FAILED = 3
    """No replica is running, and the job neither finished nor was stopped."""


@optional_fields("is_main")
class Departure(NamedTuple):
    """Why a replica group left the job, and at which step."""

    group: Name
    reason: LeaveReason
    step: UInt63
    attempt: Text = ""
    """Identifies one start of the group. All of its ranks share the value, and a restart changes it."""
    exit_code: UInt63 | None = None
    """The group's exit code, or None if it is not known yet."""
    has_returned: bool = False
    """Whether the group has since returned to the job, with new processes."""
    is_main: bool | None = None
    """Whether the group has the main process, which saves the model after training. None if unstated."""


@optional_fields()
class OutcomeView(NamedTuple):
    """The lighthouse's record of a launch's outcome and progress."""

    outcome: JobOutcome = JobOutcome.RUNNING
    step: UInt63 = 0
    """The latest committed step."""
    is_final: bool = False
    """Whether the outcome is final. If so, replicas of this launch that rejoin must not train."""
    lost_steps: UInt63 = 0
    """The number of committed steps that were rolled back. Never decreases while the lighthouse runs."""
    last_loss: Text = ""
    """Describes the job's last loss of committed steps in a rollback."""
    departures: tuple[Departure, ...] = ()
    """The departures that led to ``outcome``, truncated to the first few. The main process's come first."""


@optional_fields("is_signaled")
class GroupReport(NamedTuple):
    """The status of one replica group, as reported by a launcher."""

    group: Name
    is_restart: bool = False
    step: UInt63 | None = None
    """The latest step that the group has reported since it last started."""
    departure: Departure | None = None
    """Relayed from the trainer, in case the trainer's own message did not reach the lighthouse."""
    exit_code: UInt63 | None = None
    """The group's exit code, or None while the group is running or may be restarted."""
    is_signaled: bool = False
    """Whether the launcher has received a stop signal, or has forwarded a signal to the group."""


@optional_fields()
class LaunchReport(NamedTuple):
    """A launcher's full state, which it sends to the lighthouse periodically."""

    job_id: Name
    launch_id: Name
    serial: UInt63
    """A version number that increases whenever ``groups`` changes."""
    replicas: UInt63
    """The configured number of replicas, across all nodes."""
    node_rank: UInt63
    has_per_node_launch_id: bool
    """Whether each node generated its own ``launch_id``, because the nodes were not given a common one.

    If so, the lighthouse cannot assume that a new ID means a new launch. The ID may come from a slow node of
    a launch that has already finished.
    """
    groups: tuple[GroupReport, ...]
    epoch: UInt63 = 0
    """The lighthouse's epoch when the launcher last received an ``OutcomeView``, or 0 if it has none."""
    last_outcome_view: OutcomeView | None = None
    """The last ``OutcomeView`` that the launcher received. A restarted lighthouse recovers from this copy."""


@optional_fields("remarks")
class LaunchStatus(NamedTuple):
    """The lighthouse's reply to a ``LaunchReport``."""

    epoch: UInt63
    serial: UInt63
    """Echoes ``LaunchReport.serial``."""
    record: OutcomeView | None
    """None while the lighthouse cannot tell whether the node belongs to a finished launch or a new one."""
    obsolete: tuple[Name, ...] = ()
    """The groups that the launcher must stop, because the job has ended and no longer needs them."""
    other_groups_running: bool = False
    """Whether groups on other nodes are still running."""
    remarks: tuple[Text, ...] = ()
    """Lines for the console about what others have done to the job. A launcher logs each once."""
