"""How the nodes of a job find each other: by a lighthouse that is named, or by one that node 0 runs.

The second is for the line that torchrun's users know, ``--nnodes N --node-rank R --master-addr A
--master-port P``: node 0 listens ten ports above P, which rank 0 itself will want.
"""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

from procguard.adapters.torchelastic.parameters import Parameters, read
from procguard.agent.embedded_lighthouse import EmbeddedLighthouse
from procguard.client.rendezvous.connect import connect
from procguard.client.rendezvous.lighthouse_rendezvous import LighthouseRendezvous
from procguard.errors import LighthouseUnreachable, UsageError

_log = logging.getLogger(__name__)

MASTER_ADDR, MASTER_PORT = "127.0.0.1", 29500
PORT_OFFSET = 10
PORT_MAX = 65_534  # notices use the next one
NO_NAME = "none"
CONNECT_TIMEOUT_S = 5.0
RETRY_S = 0.2
SAY_INTERVAL_S = 10.0


class Nodes(NamedTuple):
    """What one of several nodes knows of the job.

    ``endpoint``: a lighthouse; empty: node 0 runs one. ``conf``: as of ``--rdzv-conf``.
    """

    run_id: str
    nodes: tuple[int, int]
    local_world_size: int
    max_restarts: int
    endpoint: str = ""
    conf: Mapping[str, Any] = {}
    node_rank: int | None = None
    master_addr: str | None = None
    master_port: int | None = None
    local_addr: str | None = None


@contextmanager
def joined(job: Nodes, environment: Mapping[str, str]) -> Iterator[LighthouseRendezvous]:
    """Be a node of this job while it lasts.

    Raises:
        UsageError: an option cannot work, or node 0 cannot run the lighthouse.
        LighthouseUnreachable, LighthouseRejected: there is no lighthouse, or it refuses this node.
    """
    conf = dict(job.conf)
    own_port = (job.master_port or MASTER_PORT) + PORT_OFFSET
    if (named := conf.pop("lighthouse_port", None)) is not None:
        own_port = _port(str(named))
    if job.node_rank is not None:
        conf["node_rank"] = job.node_rank
    with ExitStack() as stack:
        if job.endpoint:
            found = read(job.endpoint, *job.nodes, conf, environment)
            rendezvous = _connected(job, found, environment, is_shared=True)
            stack.callback(rendezvous.leave)  # if nobody has until then
            yield rendezvous
            return
        host, rank = job.master_addr or MASTER_ADDR, job.node_rank or 0
        address = f"[{host}]:{own_port}" if ":" in host else f"{host}:{own_port}"
        found = read(address, *job.nodes, {**conf, "node_rank": rank}, environment)
        if rank == 0:
            stack.enter_context(EmbeddedLighthouse(own_port, ipv6=":" in host))
        else:
            _await_node_0(host, own_port, found.join_timeout_s)
        found = found._replace(where_set="--master-addr and --master-port")
        rendezvous = _connected(job, found, environment, is_shared=False)
        stack.callback(rendezvous.leave)
        try:
            yield rendezvous
        except LighthouseUnreachable:
            if rank == 0:
                raise
            raise LighthouseUnreachable(
                "node 0 has ended, or cannot be reached: its agent runs the lighthouse, which is silent at "
                f"{address}; start procguard-run again on node 0, and here"
            ) from None


def _port(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= PORT_MAX:
        raise UsageError(f"--rdzv-conf: lighthouse_port is {text!r}; write a number from 1 to {PORT_MAX}")
    return int(text)


def _await_node_0(host: str, port: int, timeout_s: float) -> None:
    """It may be started minutes after the others. Raises ``LighthouseUnreachable``."""
    began_at = said_at = time.monotonic()
    while (now := time.monotonic()) < began_at + timeout_s:
        try:
            socket.create_connection((host, port), CONNECT_TIMEOUT_S).close()
            return
        except OSError as error:
            if now - said_at >= SAY_INTERVAL_S:
                said_at = now
                _log.warning(
                    "Still waiting for node 0 at %s port %d: %s", host, port, error.strerror or error
                )
            time.sleep(RETRY_S)
    raise LighthouseUnreachable(
        f"node 0 has not been there within {timeout_s:g} s, at {host} port {port}; was procguard-run started "
        "on it, with --node-rank 0 and the same --master-addr and --master-port?"
    )


def _connected(
    job: Nodes, found: Parameters, environment: Mapping[str, str], *, is_shared: bool
) -> LighthouseRendezvous:
    return connect(
        found.lighthouse,
        job.run_id or NO_NAME,
        found.limits._replace(max_restarts=job.max_restarts),
        where_set=found.where_set,
        local_world_size=job.local_world_size,
        address=job.local_addr,
        node_rank=found.node_rank,
        master_port=0 if is_shared else job.master_port or MASTER_PORT,
        join_timeout_s=found.join_timeout_s,
        connect_timeout_s=found.connect_timeout_s,
        keep_alive_s=found.keep_alive_s,
        is_shared=is_shared,
        environ=environment if is_shared else {},  # node 0's own lighthouse knows of no keys
    )
