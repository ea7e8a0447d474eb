"""The settings with which one node takes part in a rendezvous at the lighthouse (the coordination server).

``connect`` fills them in, and ``LighthouseRendezvous`` reads them. A *run* is the set of nodes that train
together, and a *round* is one start of their workers. A *spare* is a node that waits because the run is full.
"""

from __future__ import annotations

from typing import NamedTuple

from procguard.env import Address
from procguard.wire.rendezvous_messages import (
    HostedReplica,
    RunLimits,
)


class NodeOptions(NamedTuple):
    """One node's identity, timeouts and requirements."""

    run_id: str
    name: str
    address: str
    local_world_size: int
    limits: RunLimits
    node_rank: int | None = None
    master_port: int = 0
    """The workers' ``MASTER_PORT`` if this node gets group rank 0. Port 0 selects a free port."""
    join_timeout_s: float = 600.0
    connect_timeout_s: float = 60.0
    """How long the lighthouse may be unresponsive before it is considered unreachable."""
    needs_node_0: bool = False
    """Whether every round must include node 0, wherever the lighthouse is."""
    fixed_address: Address | None = None
    """Where node 0 starts the lighthouse. Until it has moved from there, every round must include node 0."""
    keep_alive_s: float = 0.0
    """A lower bound on the heartbeat timeout of every node in the run. 0 sets no bound."""
    replica: HostedReplica | None = None
    """Set if this run's workers form one replica group of a fault-tolerant training job."""
    waits_as_spare: bool = False
    """Whether the time as a spare of a full run is exempt from ``join_timeout_s``."""
    has_default_keep_alive: bool = False
    """Whether the user has left ``keep_alive_s`` unset, so that a spare may replace a node sooner."""
    launcher: str = ""
    """The ID under which this node's launcher would host the lighthouse, if launchers host it."""
    host: str = ""
    """The host name. It is set only if the lighthouse may exclude or drain this node."""
    release: str = ""
    """The node's version of ProcGuard."""
