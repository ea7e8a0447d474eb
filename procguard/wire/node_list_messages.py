"""Messages between the launchers of a job and its embedded lighthouse.

The lighthouse keeps a list of the launchers, and gives each a node rank. A launcher without one is a *spare*.
The *owner* is the launcher that started the lighthouse.

A *launcher* is the ``procguard-run`` process of one node. If the owner is lost, another launcher *takes over*
by starting a new lighthouse.
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple

from procguard.wire.messages import Incarnation, Name, Seconds, Text, UInt63, optional_fields
from procguard.wire.outcome_messages import OutcomeView

ALL_LAUNCHERS = "procguard/launchers"
"""As the job ID of a ``Drain``, it stops every launcher as SIGTERM would."""


class Presence(IntEnum):
    PRESENT = 0
    VISITING = 1
    """The sender only wants to know whose lighthouse this is, or to pass on the checkpoint directory."""
    LEAVING = 2
    """The sender is exiting, and a spare may take its rank."""
    FAILED = 3
    """The sender is exiting because its script failed, which would also happen on a spare."""


@optional_fields("step", "stop_request")
class NodeListRequest(NamedTuple):
    """A launcher's full state, which it repeats twice per second."""

    token: Name
    """Identifies the launcher's process."""
    host: Text
    launch: Text
    """The settings that all launchers of the job have in common."""
    command: Text
    """A digest of the script, its arguments and its directories, which may differ between nodes."""
    job_id: Text
    presence: Presence
    node_count: UInt63
    """The number of node ranks, or 0 if the rendezvous assigns the node ranks."""
    is_rank_fixed: bool
    rank: UInt63 | None
    """The rank that the launcher has or requests. None accepts any."""
    grant: Incarnation | None
    """Identifies the grant of that rank. If two launchers have a grant, the later one is valid."""
    directory: Text
    """The checkpoint directory, or empty if the launcher does not know it."""
    can_succeed: bool
    """Whether the launcher would take over if the lighthouse were lost."""
    silent_s: Seconds
    """The time since the launcher last received an answer."""
    epoch: UInt63 = 0
    """The highest epoch that the launcher has seen."""
    unnamed_nodes: UInt63 = 0
    """The job's maximum size, if only ``command`` can show that the launcher belongs to it. Otherwise 0."""
    step: UInt63 = 0
    """The newest step of a replica that is running, entirely on the launcher's node."""
    stop_request: Text = ""
    """From the owner: the operator who has asked it to stop all launchers, and the reason."""


@optional_fields("predecessor", "predecessor_silent_s")
class LeaseUpdate(NamedTuple):
    """The owner's report on its lease, which is the right to host the job's lighthouse."""

    owner: Name
    number: UInt63
    """The number of the owner's newest lease record."""
    valid_until: Seconds | None
    """When the lease lapses, on the monotonic clock of the owner's host. None if there is no lease."""
    is_lost: bool
    """Whether another launcher has taken the lease."""
    predecessor: Text = ""
    """The token of the launcher from which the owner took the lease to start this lighthouse, if any."""
    predecessor_silent_s: Seconds = 0.0
    """The time since that launcher's last record or answer."""


@optional_fields("is_other_job", "stop_request", "nodes", "spares")
class NodeListAnswer(NamedTuple):
    """The lighthouse's answer to a ``NodeListRequest``, with the launcher's rank and the job's state."""

    epoch: UInt63
    owner: Text
    """The owner's token, or empty if the lighthouse was started separately."""
    launch: Text
    """The owner's ``NodeListRequest.launch``."""
    is_retired: bool = False
    """Whether the lighthouse has lost its lease, so that it only answers these requests."""
    directory: Text = ""
    lease_number: UInt63 = 0
    rank: UInt63 | None = None
    grant: Incarnation | None = None
    problem: Text = ""
    """Why the launcher cannot have the rank that it requested."""
    present: UInt63 = 0
    """The number of responsive launchers."""
    ranked: UInt63 = 0
    """The number of responsive launchers that have a rank."""
    has_successor: bool = False
    """Whether another launcher would take over from the owner."""
    outcome: OutcomeView | None = None
    """How the job has ended, or None if it has not."""
    is_other_job: bool = False
    """Whether the ``problem`` is that the launcher may belong to another job."""
    stop_request: Text = ""
    """If all launchers must stop, the operator who has requested that, and the reason."""
    nodes: tuple[Text, ...] = ()
    spares: tuple[Text, ...] = ()
    """The hosts of the responsive launchers with and without a rank. Only the owner receives them."""
