"""Chooses the rendezvous mode and address from torchrun's command-line options. This module does no I/O.

The *lighthouse* is ProcGuard's rendezvous server. An *embedded* lighthouse is started by one of the job's
nodes. An *external* one is started separately. The *endpoint* is the value of ``--rdzv-endpoint``.
"""

from __future__ import annotations

import re
from enum import Enum, auto
from typing import NamedTuple

from procguard.agent.plan import JobPlan
from procguard.errors import UsageError

LOOPBACK = "127.0.0.1"
MASTER_PORT = 29500
C10D_PORT = 29400
LIGHTHOUSE_PORT = 29510
PORT_OFFSET = 10
PORT_MAX = 65_535
DEFAULT_RUN_ID = "none"


class Mode(Enum):
    """How the nodes of a job find each other."""

    SINGLE = auto()
    """The job has a single node."""
    STATIC = auto()
    """Node ranks are fixed, and node 0 starts an embedded lighthouse."""
    ELECTED = auto()
    """A node on the endpoint's host starts an embedded lighthouse, which assigns the node ranks."""
    DIRECTORY = auto()
    """The nodes find each other through the checkpoint directory, and any of them hosts the lighthouse."""
    EXTERNAL = auto()
    """The nodes connect to an external lighthouse at the endpoint."""
    TORCH = auto()
    """The nodes use a backend from torch's rendezvous registry."""


class Route(NamedTuple):
    """A rendezvous mode and its address.

    For SINGLE and STATIC, rank 0 listens at this address. Port 0 means any free port.
    """

    mode: Mode
    host: str = ""
    port: int = 0


def resolve(plan: JobPlan, *, has_credentials: bool = False) -> Route:
    """Choose the route from the options alone, without probing the endpoint. Follows torchrun's precedence.

    Configured lighthouse credentials (``has_credentials``) are a hint that the lighthouse is external.
    """
    min_nodes = plan.min_nodes
    max_nodes = plan.max_nodes
    if max_nodes > 1 and plan.checkpoint_dir and not (plan.rdzv_endpoint or plan.master_addr):
        return Route(Mode.DIRECTORY, port=plan.master_port or 0)
    if plan.rdzv_backend == "c10d":
        host, port = split(plan.rdzv_endpoint or "localhost", C10D_PORT)
        if max_nodes == 1 or (port == 0 and min_nodes == 1):
            return Route(Mode.SINGLE, plan.local_addr or LOOPBACK)
        route = Route(Mode.ELECTED, host, port)
    elif not plan.rdzv_endpoint:
        host = (plan.master_addr or "").strip("[]")
        if max_nodes == 1:
            local = plan.local_addr if plan.master_port is None else None
            return Route(Mode.SINGLE, host or local or LOOPBACK, plan.master_port or 0)
        route = Route(
            Mode.STATIC, host or LOOPBACK, MASTER_PORT if plan.master_port is None else plan.master_port
        )
    elif plan.rdzv_backend == "procguard" or "://" in plan.rdzv_endpoint:
        return Route(Mode.EXTERNAL)
    else:
        host, port = split(plan.rdzv_endpoint, LIGHTHOUSE_PORT)
        if plan.rdzv_backend != "static":
            return Route(Mode.TORCH, host, port)
        # With the static backend, the endpoint is either rank 0's address, as in torchrun, or a lighthouse.
        # torchrun's meaning needs node ranks and a fixed size, so their absence suggests a lighthouse.
        # ``rendezvous.choose_route`` probes the endpoint in the remaining cases.
        has_no_rank = max_nodes > 1 and plan.node_rank is None
        if (
            port
            and may_use_external_lighthouse(plan)
            and (has_credentials or has_no_rank or min_nodes < max_nodes or port == LIGHTHOUSE_PORT)
        ):
            return Route(Mode.EXTERNAL)
        if max_nodes == 1:
            return Route(Mode.SINGLE, host, port)
        route = Route(Mode.STATIC, host, port)
    if not route.port:
        option = "--rdzv-endpoint" if plan.rdzv_endpoint else "--master-port"
        raise UsageError(
            f"{option}: port 0 works only on a single node. Use the same fixed port on all nodes."
        )
    return route


def may_use_external_lighthouse(plan: JobPlan) -> bool:
    """Return whether the options allow the endpoint to be an external lighthouse.

    Such a lighthouse tells its jobs apart by ID, and ``is_host`` means that a node hosts the rendezvous.
    """
    return (
        bool(plan.rdzv_endpoint)
        and plan.run_id not in ("", DEFAULT_RUN_ID)
        and "is_host" not in plan.rdzv_configs
    )


def split(endpoint: str, default_port: int) -> tuple[str, int]:
    """Parse ``HOST``, ``HOST:PORT``, ``[IPV6]``, ``[IPV6]:PORT`` or ``IPV6:PORT``."""
    match = re.fullmatch(r"(\[[\w:.%-]+\]|[\w.-]+|[\w.]*:[\w:.]*(?=:))(?::([0-9]{1,5}))?", endpoint.strip())
    if not match or int(match[2] or 0) > PORT_MAX:
        raise UsageError(f"--rdzv-endpoint: {endpoint!r} is not a valid address. Use HOST or HOST:PORT.")
    return match[1].strip("[]"), int(match[2] or default_port)


def lighthouse_ports(port: int) -> tuple[int, ...]:
    """Return the preferred port and the fallback port for a job's embedded lighthouse.

    The preferred port is normally ``port + PORT_OFFSET``. A lighthouse also binds the next port, so two jobs
    with consecutive values of ``port`` compete for one port, and one job must fall back. To keep the
    fallbacks from colliding too, even and odd values of ``port`` use different offsets.
    """
    offsets = PORT_OFFSET, 2001 if port % 2 else 1000
    return tuple(port + offset if port + offset < PORT_MAX else port - offset for offset in offsets)
