"""Connects a node to the lighthouse, the server that coordinates the rendezvous of a multi-node run.

A *run* is the set of nodes with one ``--rdzv-id``. With the ID ``bert``, they register as the lighthouse's
job ``rdzv/bert``. Workers that use a ``Manager`` form a separate job there, by default ``bert``.

Where the lighthouse runs decides whether a round can do without node 0:

- ``is_shared``: it is a server for several runs. No particular node is needed.
- ``may_move``: one node hosts it, and another takes over if that node is lost.
- ``fixed_address``: node 0 starts it at ``--master-addr``. Node 0 is needed only until a takeover, so
  ``LighthouseRendezvous`` decides for each round.
- None of these, which no current caller chooses: node 0 is always needed (``needs_node_0``).
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import partial

from procguard.client.membership.lighthouse_client import local_address_toward
from procguard.client.membership.membership import MemberOptions, Membership
from procguard.client.options import DEFAULT_JOB, QUORUM_TIMEOUT, RUN_JOB_ID
from procguard.client.rendezvous.lighthouse_rendezvous import LighthouseRendezvous
from procguard.client.rendezvous.node_options import NodeOptions
from procguard.env import Address, TrainerSettings, parse_address, parse_name
from procguard.errors import UsageError
from procguard.system.proc import process_name
from procguard.transport.address_file import current_address
from procguard.transport.zmq.key_files import member_keys
from procguard.wire.rendezvous_messages import HostedReplica, RunLimits

JOB_PREFIX = "rdzv/"
NO_RUN_ID = "none"
"""torchrun's default for --rdzv-id."""


def connect(
    lighthouse: str,
    run_id: str,
    limits: RunLimits,
    *,
    lighthouse_source: str,
    local_world_size: int = 0,
    address: str | None = None,
    node_rank: int | None = None,
    master_port: int = 0,
    join_timeout_s: float = 600.0,
    connect_timeout_s: float = 60.0,
    keep_alive_s: float = 0.0,
    has_default_keep_alive: bool = False,
    launcher: str = "",
    host: str = "",
    release: str = "",
    is_shared: bool = True,
    fixed_address: Address | None = None,
    may_move: bool = False,
    waits_as_spare: bool = False,
    environ: Mapping[str, str] = os.environ,
) -> LighthouseRendezvous:
    """Register this node with a run, and return its rendezvous handle.

    Call this on the main thread. To detect a crash quickly, a monitor process watches for the exit of the
    calling thread, so that thread should live as long as the process.

    Args:
        lighthouse: the lighthouse's address.
        lighthouse_source: the flag or environment variable that set ``lighthouse``, for error messages.
        address: this node's address. Default: the local address that routes to the lighthouse.
        keep_alive_s: a lower bound on the heartbeat timeout of every node in the run. 0 sets no bound.
        has_default_keep_alive: the user has not set ``keep_alive_s``, so a spare may replace a node sooner.
        launcher: the token with which this node would hold the lighthouse's lease.
        host: this node's host name, if the node can be excluded or drained.
        release: this node's version of ProcGuard, to detect a mismatch among the nodes.
        is_shared: True if the lighthouse also serves other runs, so ``run_id`` must be unique.
        fixed_address: where node 0 starts the lighthouse. Until a takeover, its host is ``MASTER_ADDR``.
        may_move: whether another node can take over a lighthouse that is not shared.
        waits_as_spare: whether to wait beyond ``join_timeout_s`` while the run is full.

    Raises:
        UsageError: an argument or environment variable is invalid.
        LighthouseUnreachable, LighthouseRejected: joining failed within ``connect_timeout_s``.
    """
    if is_shared and run_id in ("", NO_RUN_ID):
        raise UsageError(f"jobs that share a lighthouse need unique IDs, got {run_id!r}. Set --rdzv-id.")
    try:
        lighthouse_address = parse_address(lighthouse)
        lighthouse_address = Address(*current_address(lighthouse_address.host, lighthouse_address.port))
        job_id = parse_name(f"{JOB_PREFIX}{run_id}")
    except UsageError as error:
        raise UsageError(f"{lighthouse_source}: {error}") from None
    name = process_name(os.getpid())
    settings = TrainerSettings.read(environ)
    member = MemberOptions(
        lighthouse=lighthouse_address,
        lighthouse_description=f"{lighthouse_address} (from {lighthouse_source})",
        keys=member_keys(settings.keys, name),
        connect_timeout_s=connect_timeout_s,
        job_id=job_id,
        replica_id=name,
    )
    address = address or local_address_toward(
        lighthouse_address.host, lighthouse_address.port, connect_timeout_s
    )
    join = partial(Membership, member, address)
    options = NodeOptions(
        run_id,
        name,
        address,
        local_world_size,
        limits,
        node_rank,
        master_port,
        join_timeout_s,
        connect_timeout_s,
        needs_node_0=not (is_shared or may_move or fixed_address),
        fixed_address=fixed_address,
        keep_alive_s=keep_alive_s,
        replica=_replica_group_of_run(settings, run_id),
        waits_as_spare=waits_as_spare,
        has_default_keep_alive=has_default_keep_alive,
        launcher=launcher,
        host=host,
        release=release,
    )
    worker_environment = {
        "PROCGUARD_LIGHTHOUSE": str(lighthouse_address),
        "PROCGUARD_JOB_ID": run_id,
        # If both IDs are equal and no replica is named, a Manager trains alone, without requesting quorums.
        RUN_JOB_ID: run_id,
    }
    # The key of the job's own lighthouse comes from the launcher. Workers inherit the keys of a shared one.
    if settings.keys and not is_shared:
        worker_environment["PROCGUARD_KEYS"] = str(settings.keys)
    return LighthouseRendezvous(
        options, member.lighthouse_description, join, member.connect, worker_environment
    )


def _replica_group_of_run(settings: TrainerSettings, run_id: str) -> HostedReplica | None:
    """If this run's workers form one replica group of a fault-tolerant job, return that group."""
    # Predict the job that the workers will join. If the user has set a lighthouse, they use the Manager's
    # default. Otherwise they get ``run_id`` from ``worker_environment``.
    job_id = settings.job_id or (DEFAULT_JOB if settings.lighthouse else run_id)
    timeout = settings.quorum_timeout or QUORUM_TIMEOUT
    return HostedReplica(job_id, settings.group, timeout.total_seconds()) if settings.group else None
