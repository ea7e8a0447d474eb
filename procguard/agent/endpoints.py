"""Chooses the rendezvous mode and address from torchrun's command-line options. This module does no I/O.

The *lighthouse* is ProcGuard's rendezvous server. An *embedded* lighthouse is started by one of the job's
nodes. An *external* one is started separately. The *endpoint* is the value of ``--rdzv-endpoint``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import Enum, auto
from typing import Any, NamedTuple

from procguard.errors import UsageError

LOOPBACK = "127.0.0.1"
MASTER_PORT, C10D_PORT, LIGHTHOUSE_PORT = 29500, 29400, 29510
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


class RendezvousOptions(NamedTuple):
    run_id: str
    nodes: tuple[int, int]
    """The minimum and the maximum number of nodes."""
    local_world_size: int
    max_restarts: int
    endpoint: str = ""
    conf: Mapping[str, Any] = {}
    node_rank: int | None = None
    master_addr: str | None = None
    master_port: int | None = None
    local_addr: str | None = None
    backend: str = "static"
    checkpoint_dir: str = ""
    command: tuple[str, ...] = ()
    """The workers' script and its arguments."""


class Plan(NamedTuple):
    """A rendezvous mode and its address.

    For SINGLE and STATIC, rank 0 listens at this address. Port 0 means any free port.
    """

    mode: Mode
    host: str = ""
    port: int = 0


def resolve(job: RendezvousOptions, *, has_credentials: bool = False) -> Plan:
    """Choose the plan from the options alone, without probing the endpoint. Follows torchrun's precedence.

    Configured lighthouse credentials (``has_credentials``) are a hint that the lighthouse is external.
    """
    least, most = job.nodes
    if most > 1 and job.checkpoint_dir and not (job.endpoint or job.master_addr):
        return Plan(Mode.DIRECTORY, port=job.master_port or 0)
    if job.backend == "c10d":
        host, port = split(job.endpoint or "localhost", C10D_PORT)
        if most == 1 or (port == 0 and least == 1):
            return Plan(Mode.SINGLE, job.local_addr or LOOPBACK)
        plan = Plan(Mode.ELECTED, host, port)
    elif not job.endpoint:
        host = (job.master_addr or "").strip("[]")
        if most == 1:
            local = job.local_addr if job.master_port is None else None
            return Plan(Mode.SINGLE, host or local or LOOPBACK, job.master_port or 0)
        plan = Plan(
            Mode.STATIC, host or LOOPBACK, MASTER_PORT if job.master_port is None else job.master_port
        )
    elif job.backend == "procguard" or "://" in job.endpoint:
        return Plan(Mode.EXTERNAL)
    else:
        host, port = split(job.endpoint, LIGHTHOUSE_PORT)
        if job.backend != "static":
            return Plan(Mode.TORCH, host, port)
        has_no_rank = most > 1 and job.node_rank is None
        if (
            port
            and may_use_external_lighthouse(job)
            and (has_credentials or has_no_rank or least < most or port == LIGHTHOUSE_PORT)
        ):
            return Plan(Mode.EXTERNAL)
        if most == 1:
            return Plan(Mode.SINGLE, host, port)
        plan = Plan(Mode.STATIC, host, port)
    if not plan.port:
        option = "--rdzv-endpoint" if job.endpoint else "--master-port"
        raise UsageError(
            f"{option}: port 0 works only on a single node. Use the same fixed port on all nodes."
        )
    return plan


def may_use_external_lighthouse(job: RendezvousOptions) -> bool:
    return bool(job.endpoint) and job.run_id not in ("", DEFAULT_RUN_ID) and "is_host" not in job.conf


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
