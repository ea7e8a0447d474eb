"""Connects this node's agent to the lighthouse, which is ProcGuard's rendezvous server.

An *external* lighthouse is started separately from the job. Without one, a node of the job starts an
*embedded* lighthouse. The *endpoint* is the value of ``--rdzv-endpoint``.
"""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from procguard.adapters.torchelastic.parameters import (
    IGNORED_C10D_KEYS,
    KEYS,
    LIGHTHOUSE,
    Parameters,
    parse_parameters,
)
from procguard.agent import endpoints
from procguard.agent.embedded_lighthouse import EmbeddedLighthouse, accepts_nodes
from procguard.agent.endpoints import DEFAULT_RUN_ID, PORT_MAX, Mode, Plan, RendezvousOptions
from procguard.client.rendezvous.connect import JOB_PREFIX, connect
from procguard.client.rendezvous.lighthouse_rendezvous import LighthouseRendezvous
from procguard.env import Address, Variable, parse_flag
from procguard.errors import LighthouseUnreachable, UsageError
from procguard.transport.zmq.keys import VARIABLE as KEYS_VARIABLE

_log = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 5.0
STARTUP_GRACE_S = 3.0
"""How long to wait for an external lighthouse, which a launch script may have started just before the job."""
RETRY_S = 0.2
LOG_INTERVAL_S = 10.0
ZMQ_GREETING = b"\xff"


def choose_plan(job: RendezvousOptions, environment: Mapping[str, str]) -> Plan:
    """Choose the rendezvous mode. If a lighthouse is already listening at the endpoint, use it.

    With the static backend, the endpoint may be either rank 0's address, as in torchrun, or an external
    lighthouse that is still starting. To tell them apart:

    - Node 0 waits ``STARTUP_GRACE_S`` for a lighthouse to appear. If none appears and node 0 can bind the
      endpoint, node 0 treats the endpoint as its own address.
    - The other nodes poll until they find either an external lighthouse or node 0's embedded one.
    """
    plan = endpoints.resolve(job, has_credentials=bool(environment.get(KEYS_VARIABLE)))
    if plan.mode is Mode.EXTERNAL or not job.endpoint:
        return plan
    host, port = endpoints.split(job.endpoint, plan.port)
    if not port:
        return plan
    if _is_lighthouse(host, port):
        return Plan(Mode.EXTERNAL)
    if job.backend != "static" or not endpoints.may_use_external_lighthouse(job):
        return plan
    found = _parameters(job, job.endpoint, plan, environment)
    timeout_s = found.join_timeout_s if job.node_rank else found.connect_timeout_s
    for waited_s in _attempts(f"a lighthouse or node 0 at {job.endpoint}", timeout_s):
        if _is_lighthouse(host, port):
            return Plan(Mode.EXTERNAL)
        if job.node_rank:
            if _find_lighthouse_port(job, host, _ports(job, plan)):
                break
        elif waited_s >= STARTUP_GRACE_S and _can_bind(host, port):
            break
    return plan


@contextmanager
def join_job(
    job: RendezvousOptions, plan: Plan, environment: Mapping[str, str]
) -> Iterator[LighthouseRendezvous]:
    """Connect to the job's lighthouse, starting it first if this node is its host. Leave the job on exit.

    Raises:
        UsageError: an option is invalid, or the lighthouse cannot be started.
        LighthouseUnreachable: no lighthouse responds.
        LighthouseRejected: the lighthouse rejects this node.
    """
    is_shared = plan.mode is Mode.EXTERNAL
    found = _parameters(job, job.endpoint or plan.host, plan, environment)
    with ExitStack() as stack:
        address = job.local_addr
        if not is_shared:
            port = find_or_host(job, plan, found.join_timeout_s, stack)
            lighthouse_source = "--rdzv-endpoint" if job.endpoint else "--master-addr and --master-port"
            found = found._replace(
                lighthouse=str(Address(plan.host, port)), lighthouse_source=lighthouse_source
            )
            # If this node is the endpoint's host, advertise the endpoint's hostname. Do not resolve the name
            # here, because the result may be a loopback address, which other nodes cannot reach.
            if not address and _can_bind(plan.host):
                address = plan.host
        rendezvous = connect(
            found.lighthouse,
            job.run_id or DEFAULT_RUN_ID,
            found.limits._replace(max_restarts=job.max_restarts),
            lighthouse_source=found.lighthouse_source,
            local_world_size=job.local_world_size,
            address=address,
            node_rank=found.node_rank,
            master_port=plan.port if plan.mode is Mode.STATIC else 0,
            join_timeout_s=found.join_timeout_s,
            connect_timeout_s=found.connect_timeout_s,
            keep_alive_s=found.keep_alive_s,
            is_shared=is_shared,
            environ=environment if is_shared else {},  # an embedded lighthouse has no authentication keys
        )
        stack.callback(rendezvous.leave)
        try:
            yield rendezvous
        except LighthouseUnreachable:
            if is_shared:
                raise
            raise LighthouseUnreachable(
                f"the node that hosts the job's lighthouse at {found.lighthouse} exited or is unreachable. "
                "Restart procguard-run on all nodes."
            ) from None


def find_or_host(job: RendezvousOptions, plan: Plan, timeout_s: float, stack: ExitStack) -> int:
    """Return the embedded lighthouse's port.

    A lighthouse that this node starts runs until ``stack`` closes.
    """
    ports = _ports(job, plan)
    target = f"the job's lighthouse on {plan.host}, port {' or '.join(map(str, ports))}"
    attempts = _attempts(target, timeout_s)
    while not (port := _find_lighthouse_port(job, plan.host, ports)):
        if _should_host(job, plan) and _win_election(ports[0], stack):
            return stack.enter_context(_start_lighthouse(plan.host, ports)).port
        next(attempts)
    return port


def _parameters(
    job: RendezvousOptions, endpoint: str, plan: Plan, environment: Mapping[str, str]
) -> Parameters:
    conf: dict[str, Any] = {key: job.conf[key] for key in job.conf.keys() - {"lighthouse_port", "rank"}}
    if plan.mode is Mode.STATIC:
        conf["node_rank"] = job.node_rank or 0
        if "timeout" in conf:
            conf.setdefault("join_timeout", conf.pop("timeout"))
    elif plan.mode is Mode.EXTERNAL and job.node_rank is not None:
        conf["node_rank"] = job.node_rank
    if plan.mode is not Mode.EXTERNAL:
        for key in conf.keys() - KEYS.keys() - IGNORED_C10D_KEYS:
            _log.warning("--rdzv-conf: ignoring unknown setting %s=%s", key, conf.pop(key))
    default_address = str(Variable(LIGHTHOUSE, str).read(environment) or "")
    return parse_parameters(endpoint, *job.nodes, conf, default_address)


def _ports(job: RendezvousOptions, plan: Plan) -> tuple[int, ...]:
    if "lighthouse_port" not in job.conf:
        return endpoints.lighthouse_ports(plan.port)
    text = str(job.conf["lighthouse_port"])
    if not text.isdecimal() or not 1 <= int(text) < PORT_MAX:
        raise UsageError(
            f"--rdzv-conf: invalid lighthouse_port {text!r}. Use a number from 1 to {PORT_MAX - 1}."
        )
    return (int(text),)


def _find_lighthouse_port(job: RendezvousOptions, host: str, ports: Sequence[int]) -> int:
    job_id = f"{JOB_PREFIX}{job.run_id or DEFAULT_RUN_ID}"
    return next(
        (port for port in ports if _is_lighthouse(host, port) and accepts_nodes(host, port, job_id)), 0
    )


def _should_host(job: RendezvousOptions, plan: Plan) -> bool:
    if plan.mode is Mode.STATIC:
        return not job.node_rank
    if "is_host" not in job.conf:
        return plan.host == socket.gethostname() or _can_bind(plan.host)
    text = str(job.conf["is_host"]).lower()
    try:
        return text in ("t", "y") or (text not in ("f", "n") and parse_flag(text))
    except UsageError as error:
        raise UsageError(f"--rdzv-conf: is_host: {error}") from None


def _win_election(port: int, stack: ExitStack) -> bool:
    """Try to take a host-wide lock, so that only one agent starts a lighthouse on ``port``.

    The lock is an abstract Unix socket. Like a TCP port, it is scoped to the network namespace.
    """
    lock = socket.socket(socket.AF_UNIX)
    try:
        lock.bind(f"\0procguard-lighthouse-{port}")
    except OSError:
        lock.close()
        return False
    stack.enter_context(lock)
    return True


def _start_lighthouse(host: str, ports: Sequence[int]) -> EmbeddedLighthouse:
    bind = "::" if any(family == socket.AF_INET6 for family, _ in _addresses(host, 0)[:1]) else "0.0.0.0"
    for port in ports[:-1]:
        if _can_bind(bind, port) and _can_bind(bind, port + 1):
            # Another job may win the race for this port. In that case, try the next candidate.
            with suppress(UsageError):
                return EmbeddedLighthouse(port, bind)
    return EmbeddedLighthouse(ports[-1], bind)


def _addresses(host: str, port: int) -> list[tuple[int, Any]]:
    try:
        return sorted(
            (found[0], found[4]) for found in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        )
    except (OSError, UnicodeError):
        return []


def _can_bind(host: str, port: int = 0) -> bool:
    for family, address in _addresses(host, port)[:1]:
        with suppress(OSError), socket.socket(family) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(address)
            return True
    return False


def _is_lighthouse(host: str, port: int) -> bool:
    """Detect a lighthouse by its ZeroMQ greeting, which it sends even if it requires authentication.

    The probe sends no data, so it cannot disturb another server on the port, such as a ``TCPStore``.
    """
    try:
        with socket.create_connection((host, port), CONNECT_TIMEOUT_S) as connection:
            return connection.recv(1) == ZMQ_GREETING
    except (OSError, UnicodeError):
        return False


def _attempts(target: str, timeout_s: float) -> Iterator[float]:
    """Yield the elapsed seconds once per retry. Raises ``LighthouseUnreachable`` on timeout."""
    began_at = logged_at = time.monotonic()
    while (now := time.monotonic()) < began_at + timeout_s:
        if now - logged_at >= LOG_INTERVAL_S:
            logged_at = now
            _log.warning("Still waiting for %s", target)
        time.sleep(RETRY_S)
        yield now - began_at
    raise LighthouseUnreachable(
        f"timed out after {timeout_s:g} s waiting for {target}. Check that it was started and that all nodes "
        "use the same address. If --rdzv-endpoint is forwarded to this node, set --rdzv-conf is_host=1."
    )
