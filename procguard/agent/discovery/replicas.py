"""Connects a job with ``--replicas`` to its embedded lighthouse, which node 0 starts if it has an address.

``node.launcher`` calls this module. The *lease* is the record in the checkpoint directory that names the
lighthouse's host, and finally the job's outcome. Without a fixed address, the nodes compete for the lease,
and the winner's ``HostingThread`` starts the lighthouse.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable
from uuid import uuid4

from procguard.agent.discovery.embedded_lighthouse import (
    EmbeddedLighthouse,
    Locked,
    PortPair,
    bind_address,
    warn_off,
)
from procguard.agent.discovery.hosting import DEPENDS_ON_NODE_0, LAPSED_S, RENEW_S, without_command
from procguard.agent.discovery.hosting_thread import HostingThread
from procguard.agent.discovery.hosting_types import Settings
from procguard.agent.plan import JobPlan, describe_launch, digest
from procguard.client.lease_key import single_node_key
from procguard.client.options import DEFAULT_JOB
from procguard.env import LIGHTHOUSE_PORT, Address
from procguard.errors import UsageError
from procguard.lighthouse.lease import read_lease
from procguard.report.console.launch import LaunchConsole
from procguard.snapshots.storage.locations import locate
from procguard.system.network.addresses import LOOPBACK
from procguard.wire.outcome_messages import JobOutcome, OutcomeView


def start_hosting(plan: JobPlan, console: LaunchConsole) -> HostingThread:
    """Start the lighthouse if this is node 0 of a job with a fixed address, and start tracking it."""
    settings = _settings(plan)
    lighthouse = None
    if (address := settings.fixed_address) is not None and plan.node_rank == 0:
        lighthouse = _start_at(address, plan, settings)
        address = Address(address.host, lighthouse.ports.port)
        settings = settings._replace(fixed_address=address, hosts_fixed_address=True)
        if plan.max_nodes > 1 and not plan.checkpoint_dir:
            console.remark(DEPENDS_ON_NODE_0)
    first_port = plan.master_port or LIGHTHOUSE_PORT
    return HostingThread(
        settings, plan.checkpoint_dir, lighthouse, local_addr=plan.local_addr, first_port=first_port
    )


def finished_outcome(plan: JobPlan, pause: Callable[[float], None]) -> OutcomeView | None:
    """If this node's launch has already finished, wait for its nodes to exit, and return its outcome.

    A scheduler may start the replacement for a failed node after training has finished. That node must not
    train again. It waits, because the job succeeds only if the main process then saves the model and exits.

    Call this only if the scheduler has set the launch ID (``is_named_launch``). Without one, a node that
    arrives after the end starts another run.
    """
    launch = _settings(plan).launch
    directory = locate(plan.checkpoint_dir)
    number = -1
    renewed_at = 0.0
    while True:
        try:
            record = read_lease(directory)
        except OSError:
            return None  # reported when this node tries to join
        # Releases differ in whether the description quotes the command, so compare without it.
        if (
            record is None
            or without_command(record.launch) != without_command(launch)
            or not has_finished(record.outcome)
        ):
            return None
        if record.number != number:
            number = record.number
            renewed_at = time.monotonic()
        # The host writes a record with a higher number every second, until it exits or is lost.
        if record.is_released or time.monotonic() - renewed_at > 2 * LAPSED_S:
            return record.outcome
        pause(RENEW_S)


def has_finished(outcome: OutcomeView | None) -> bool:
    return outcome is not None and outcome.outcome is JobOutcome.FINISHED


def _settings(plan: JobPlan) -> Settings:
    """Describe this launcher and its job.

    Nodes belong together if their ``launch`` texts are equal. The text has the IDs that the user has given:
    ``--rdzv-id`` for the job, and ``PROCGUARD_LAUNCH_ID`` for this start of it.
    """
    nodes = plan.max_nodes
    directory = plan.checkpoint_dir
    address = Address(plan.master_addr, plan.master_port or LIGHTHOUSE_PORT) if plan.master_addr else None
    given_run_id = "" if plan.run_id == DEFAULT_JOB else plan.run_id
    # A generated launch ID differs between nodes, so only a single node can use it.
    launch_id = plan.launch_id if nodes == 1 else plan.given_launch_id
    options = f"--replicas {plan.replicas} --nnodes {nodes}"
    return Settings(
        token=uuid4().hex,
        host=socket.gethostname(),
        launch=describe_launch(
            options,
            given_run_id,
            launch_id,
            address,
            plan.script,
            directory,
            has_arguments=len(plan.script) != 1,
        ),
        command=digest([os.getcwd(), directory, *plan.script]),
        job_prefix="",
        job_id=plan.run_id,
        node_count=nodes,
        rank=plan.node_rank,
        fixed_address=address,
        is_alone=nodes == 1,
        # Without an ID, only the command tells this job's nodes from those of another job at the address.
        unnamed_nodes=nodes if address and not (given_run_id or launch_id) else 0,
    )


def _start_at(address: Address, plan: JobPlan, settings: Settings) -> EmbeddedLighthouse:
    is_alone = plan.max_nodes == 1
    port = address.port
    bind = LOOPBACK
    if not is_alone:
        bind = "::" if bind_address(address.host) == "::" else "0.0.0.0"
    try:
        ports = PortPair.first_free(bind, port) if is_alone and not plan.master_port else PortPair(bind, port)
    except OSError as error:
        if isinstance(error, Locked) and not is_alone:
            # Another job's lighthouse has the port. Notify it, so that it rejects this job's other nodes.
            warn_off(address, settings.launch, settings.command)
        raise UsageError(
            f"cannot start the job's lighthouse: port {port} or {port + 1} is in use. Choose "
            "another --master-port on all nodes, or use a running lighthouse with --rdzv-endpoint HOST:PORT."
        ) from None
    # Nodes with a fixed address need not share a directory, so several could not exchange a key.
    keys = single_node_key() if is_alone and plan.checkpoint_dir else None
    return EmbeddedLighthouse.on_new_ports(ports, settings.token, settings.launch, keys)
