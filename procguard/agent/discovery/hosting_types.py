"""The settings and effects of ``Hosting``, the state machine that decides where the lighthouse runs.

An *effect* is an instruction that the machine returns and ``HostingThread`` performs. The *lease* is a
sequence of numbered records in the checkpoint directory, whose newest names the hosting launcher. A *fixed
address* is one from the command line, at which node 0 starts the job's first lighthouse.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from procguard.env import Address
from procguard.wire.lease_record import LeaseRecord
from procguard.wire.node_list_messages import LeaseUpdate, NodeListRequest


class Settings(NamedTuple):
    """What a launcher knows about itself and its job before it joins.

    The fields up to ``rank`` are sent in each ``NodeListRequest``.
    """

    token: str
    """Identifies this launcher's process."""
    host: str
    launch: str
    """Describes the settings that all launchers of the job must share."""
    command: str
    """A digest of the script, its arguments and its directories, which may differ between nodes."""
    job_prefix: str
    """Precedes the job ID of a rendezvous. Empty in a job with replicas."""
    job_id: str
    """Empty to name the job after ``LeaseRecord.job``."""
    node_count: int
    """The number of node ranks, or 0 if the rendezvous assigns them."""
    rank: int | None
    """The node rank that the user has set, or None to accept any."""
    fixed_address: Address | None = None
    hosts_fixed_address: bool = False
    """Whether this launcher has already started a lighthouse at ``fixed_address``."""
    is_alone: bool = False
    """Whether the job has one node. The lease then only publishes the address, and is not renewed."""
    timeout_s: float = 600.0
    unnamed_nodes: int = 0
    """The job's maximum size if it has an address but no ID, otherwise 0.

    Two such jobs may use the same address by mistake. Once this many nodes have node 0's ``command``, the
    lighthouse rejects a node with another.
    """


@dataclass(frozen=True, slots=True)
class Send:
    address: Address
    message: NodeListRequest | LeaseUpdate


@dataclass(frozen=True, slots=True)
class AccessLease:
    """Append ``record``, or only read if it is None. Then call ``stored`` or ``storage_failed``.

    If the record has no address, reserve a port and fill it in.
    """

    directory: str
    record: LeaseRecord | None = None
    known: int = 0
    """The number of the newest record that this launcher has seen."""


@dataclass(frozen=True, slots=True)
class StartLighthouse:
    """Replace this node's lighthouse. If ``after_epoch`` is not 0, it succeeds one with that epoch.

    An *epoch* is a number that rises with each start of a lighthouse. If storage errors delayed the start,
    ``problem`` is the last one, and ``delay_s`` the time since the first.
    """

    after_epoch: int
    problem: str = ""
    delay_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Log:
    text: str


Effect = Send | AccessLease | StartLighthouse | Log
