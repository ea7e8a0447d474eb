"""Connects this node's agent to the lighthouse, which is ProcGuard's rendezvous server.

An *external* lighthouse is started separately from the job. Without one, a node of the job starts an
*embedded* lighthouse. The *endpoint* is the value of ``--rdzv-endpoint``.

The launcher calls ``choose_route``, and then enters ``join_job``. A *fixed address* is one that follows from
the command line, where the job's first lighthouse listens. Without one, the nodes meet in the checkpoint
directory. In both cases, a ``HostingThread`` then follows the lighthouse if it moves to another node.

A *route* is a ``Mode`` of ``endpoints`` with an address. To *visit* a lighthouse is to ask whose it is
without joining. The answer has its launch's description, the number of launchers that are ``present``, and an
``outcome`` once its job has ended.

The mode decides which node starts an embedded lighthouse: node 0 (``STATIC``), a node on the endpoint's host
(``ELECTED``), or any node (``DIRECTORY``). ``MovedLighthouse`` reads the checkpoint directory, so that a node
that arrives after a takeover does not wait at the fixed address.
"""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any, NamedTuple
from uuid import uuid4

from procguard.adapters.torchelastic.parameters import (
    IGNORED_C10D_KEYS,
    KEYS,
    LIGHTHOUSE,
    Parameters,
    parse_parameters,
)
from procguard.agent.discovery import endpoints
from procguard.agent.discovery.embedded_lighthouse import (
    EmbeddedLighthouse,
    Locked,
    PortPair,
    accepts_nodes,
    bind_address,
    can_bind,
    host_lock,
    visit,
)
from procguard.agent.discovery.endpoints import DEFAULT_RUN_ID, PORT_MAX, Mode, Route
from procguard.agent.discovery.hosting import CONFLICT_S, DEPENDS_ON_NODE_0
from procguard.agent.discovery.hosting_thread import OPEN_TO_ALL, HostingThread
from procguard.agent.discovery.hosting_types import Settings
from procguard.agent.discovery.moved_lighthouse import MovedLighthouse
from procguard.agent.link import GroupLink
from procguard.agent.plan import JobPlan, describe_launch, digest
from procguard.agent.status.collector import own_release
from procguard.client.rendezvous.connect import JOB_PREFIX, connect
from procguard.client.rendezvous.lighthouse_rendezvous import LighthouseRendezvous
from procguard.env import LIGHTHOUSE_PORT, Address, TrainerSettings, Variable, parse_address, parse_flag
from procguard.errors import LighthouseUnreachable, UsageError
from procguard.report.live.settings import Contact
from procguard.transport.zmq.keys import VARIABLE as KEYS_VARIABLE

_log = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 5.0
STARTUP_GRACE_S = 3.0
"""How long to wait for an external lighthouse, which a launch script may have started just before the job."""
RETRY_S = 0.2
VISIT_TIMEOUT_S = 1.0
LOG_INTERVAL_S = 10.0
ZMQ_GREETING = b"\xff"


class _FixedLighthouse(NamedTuple):
    """The result of looking for a lighthouse at the job's fixed address."""

    port: int
    started: EmbeddedLighthouse | None = None
    """The lighthouse, if this node has started it."""
    is_shared: bool = False
    """Whether it belongs to another job."""


def choose_route(plan: JobPlan, environment: Mapping[str, str]) -> Route:
    """Choose the rendezvous mode. If a lighthouse is already listening at the endpoint, use it.

    With the static backend, the endpoint may be either rank 0's address, as in torchrun, or an external
    lighthouse that is still starting. To tell them apart:

    - Node 0 waits ``STARTUP_GRACE_S`` for a lighthouse to appear. If none appears and node 0 can bind the
      endpoint, node 0 treats the endpoint as its own address.
    - The other nodes poll until they find either an external lighthouse or node 0's embedded one.
    """
    route = endpoints.resolve(plan, has_credentials=bool(environment.get(KEYS_VARIABLE)))
    if route.mode is Mode.EXTERNAL or not plan.rdzv_endpoint:
        return route
    host, port = endpoints.split(plan.rdzv_endpoint, route.port)
    if not port:
        return route
    if _is_lighthouse(host, port):
        return Route(Mode.EXTERNAL)
    if plan.rdzv_backend != "static" or not endpoints.may_use_external_lighthouse(plan):
        return route
    parameters = _parameters(plan, plan.rdzv_endpoint, route, environment)
    timeout_s = parameters.join_timeout_s if plan.node_rank else parameters.connect_timeout_s
    moved = _moved_lighthouse(plan, route, _launch(plan, route, environment))
    for waited_s in _attempts(f"a lighthouse or node 0 at {plan.rdzv_endpoint}", timeout_s):
        if moved.is_serving():
            break
        if _is_lighthouse(host, port):
            return Route(Mode.EXTERNAL)
        if plan.node_rank:
            if _find_lighthouse_port(plan, host, _ports(plan, route)):
                break
        elif waited_s >= STARTUP_GRACE_S and can_bind(host, port):
            break
    return route


@contextmanager
def join_job(plan: JobPlan, route: Route, link: GroupLink) -> Iterator[LighthouseRendezvous]:
    """Connect to the job's lighthouse, starting it first if this node is its host. Leave the job on exit.

    Raises:
        UsageError: an option is invalid, or the lighthouse cannot be started.
        LighthouseUnreachable: no lighthouse responds.
        LighthouseRejected: the lighthouse rejects this node.
    """
    is_shared = route.mode is Mode.EXTERNAL
    environment = link.environment
    parameters = _parameters(
        plan, plan.rdzv_endpoint or route.host or plan.checkpoint_dir, route, environment
    )
    with ExitStack() as stack:
        address = plan.local_addr
        run_id = plan.run_id or DEFAULT_RUN_ID
        fixed_address = None
        hosting = None
        if not is_shared:
            hosting, fixed_address = _find_or_host(plan, route, parameters.join_timeout_s, link, stack)
            lighthouse = hosting.wait_until_joined() if hosting else fixed_address
            if hosting and hosting.is_open_to_network:
                link.console.remark(OPEN_TO_ALL)
            source = "--rdzv-endpoint" if plan.rdzv_endpoint else "--master-addr and --master-port"
            if route.mode is Mode.DIRECTORY and hosting:
                source = "--checkpoint-dir"
                run_id = plan.run_id or hosting.state.job
            parameters = parameters._replace(lighthouse=str(lighthouse), lighthouse_source=source)
            # If this node is the endpoint's host, advertise the endpoint's hostname. Do not resolve the name
            # here, because the result may be a loopback address, which other nodes cannot reach.
            if not address and route.host and can_bind(route.host):
                address = route.host
        rendezvous = connect(
            parameters.lighthouse,
            run_id,
            parameters.limits._replace(max_restarts=plan.total_restarts),
            lighthouse_source=parameters.lighthouse_source,
            local_world_size=plan.nproc_per_node,
            address=address,
            node_rank=parameters.node_rank,
            master_port=route.port if route.mode in (Mode.STATIC, Mode.DIRECTORY) else 0,
            join_timeout_s=parameters.join_timeout_s,
            connect_timeout_s=parameters.connect_timeout_s,
            keep_alive_s=parameters.keep_alive_s,
            has_default_keep_alive=not plan.rdzv_configs.keys()
            & {"keep_alive_interval", "keep_alive_max_attempt"},
            launcher=hosting.state.token if hosting else "",
            host="" if plan.replicas or link.replica else socket.gethostname(),
            release="" if plan.replicas or link.replica else own_release(),
            is_shared=is_shared,
            fixed_address=fixed_address if route.mode is Mode.STATIC else None,
            may_move=True,
            waits_as_spare=route.mode is Mode.DIRECTORY or plan.is_rank_assigned,
            environ=environment if is_shared else {KEYS_VARIABLE: hosting.key_file if hosting else ""},
        )
        stack.callback(rendezvous.leave)
        link.console.lighthouse = Contact(
            parse_address(parameters.lighthouse), rendezvous.connect, JOB_PREFIX + run_id, is_shared
        )
        if hosting is not None:
            hosting.on_error = rendezvous.expel
            hosting.on_stop_request = link.job_stopping.set
            rendezvous.on_run_ended = hosting.run_ended
        try:
            yield rendezvous
        except LighthouseUnreachable:
            if is_shared:
                raise
            raise LighthouseUnreachable(
                f"the node that hosts the job's lighthouse at {parameters.lighthouse} exited or is "
                "unreachable. Restart procguard-run on all nodes. Another node can take over only if all "
                "nodes share a checkpoint directory."
            ) from None


def _find_or_host(
    plan: JobPlan, route: Route, timeout_s: float, link: GroupLink, stack: ExitStack
) -> tuple[HostingThread | None, Address | None]:
    """Start tracking the embedded lighthouse until ``stack`` closes, and return its first address if fixed.

    There is nothing to track if this job shares another job's lighthouse.
    """
    launch_id = TrainerSettings.read(link.environment).launch_id or ""
    master = Address(route.host, route.port) if route.host else None
    rank = (plan.node_rank or 0) if route.mode is Mode.STATIC else None
    settings = Settings(
        token=uuid4().hex,
        host=socket.gethostname(),
        launch=_launch(plan, route, link.environment),
        command=digest([os.getcwd(), plan.checkpoint_dir, *plan.command]),
        job_prefix=JOB_PREFIX,
        job_id=plan.run_id or (DEFAULT_RUN_ID if master else ""),
        node_count=0,
        rank=rank,
        timeout_s=timeout_s,
        # Nonzero if the job has no ID, so that only ``command`` can show that a node belongs to it.
        unnamed_nodes=plan.max_nodes if master and not (_given_run_id(plan) or launch_id) else 0,
    )
    lighthouse = None
    first_port = LIGHTHOUSE_PORT
    if master is not None:
        port, lighthouse, is_shared = _find_at_fixed_address(plan, route, settings, stack)
        settings = settings._replace(
            fixed_address=Address(route.host, port), hosts_fixed_address=lighthouse is not None
        )
        if lighthouse is not None and not plan.checkpoint_dir:
            link.console.remark(DEPENDS_ON_NODE_0)
        if is_shared:
            return None, settings.fixed_address
    elif "lighthouse_port" in plan.rdzv_configs:
        (first_port,) = _ports(plan, route)
    hosting = HostingThread(
        settings, plan.checkpoint_dir, lighthouse, local_addr=plan.local_addr, first_port=first_port
    )
    stack.enter_context(closing(hosting))

    def wait_for_nodes(exc_type: type[BaseException] | None, *_: object) -> None:
        if hosting.lighthouse is not None and hosting.state.is_serving and hosting.state.has_joined:
            hosting.lighthouse.wait_for_nodes(exc_type)

    stack.push(wait_for_nodes)
    return hosting, settings.fixed_address


def _find_at_fixed_address(
    plan: JobPlan, route: Route, settings: Settings, stack: ExitStack
) -> _FixedLighthouse:
    """Poll the job's ports until its lighthouse answers, or start it if this node should host it."""
    ports = _ports(plan, route)
    target = f"the job's lighthouse on {route.host}, port {' or '.join(map(str, ports))}"
    attempts = _attempts(target, settings.timeout_s)
    waited_s = 0.0
    job_id = JOB_PREFIX + settings.job_id
    moved = _moved_lighthouse(plan, route, settings.launch)
    # A node that has the address serves it in any case, for nodes that do not know the directory.
    has_address = _should_host(plan, route) and can_bind(route.host)
    while True:
        if not has_address and moved.is_serving():
            return _FixedLighthouse(ports[0])  # ``hosting`` follows the lease
        is_taken = False
        for port in [port for port in ports if _is_lighthouse(route.host, port)]:
            address = Address(route.host, port)
            # Node 0 starts its own lighthouse, so this one is another launcher's. If its job has ended, it
            # will release the port soon.
            if settings.rank == 0:
                answer = visit(
                    address,
                    VISIT_TIMEOUT_S,
                    launch=settings.launch,
                    command=settings.command,
                    rank=0,
                    job_id=job_id,
                )
                is_taken |= answer is not None and answer.present > 0 and answer.outcome is None
            elif (answer := visit(address, VISIT_TIMEOUT_S, job_id=job_id)) is None:
                if accepts_nodes(route.host, port, job_id):  # an earlier release, or merely slow
                    return _FixedLighthouse(port)
            elif answer.outcome is None and answer.launch == settings.launch:
                return _FixedLighthouse(port)
            # As in torchrun, jobs with IDs of their own may share a c10d endpoint.
            elif (
                route.mode is Mode.ELECTED and _given_run_id(plan) and accepts_nodes(route.host, port, job_id)
            ):
                return _FixedLighthouse(port, is_shared=True)
        # ``may_appear`` holds briefly while the nodes of an unfinished job may be about to take over. Among
        # several launchers on this host, the one that gets the lock starts the lighthouse.
        if _should_host(plan, route) and not moved.may_appear():
            with suppress(Locked):
                stack.enter_context(host_lock(f"lighthouse-{ports[0]}"))
                lighthouse = _start_lighthouse(route.host, ports, settings)
                return _FixedLighthouse(lighthouse.ports.port, started=lighthouse)
            if is_taken or (settings.rank == 0 and waited_s > CONFLICT_S):
                raise UsageError(
                    f"port {route.port} of {route.host} is in use by another job, or by another node with "
                    "rank 0. Use a unique --master-port for each job, and a unique --node-rank on each node."
                )
        waited_s = next(attempts)


def _launch(plan: JobPlan, route: Route, environment: Mapping[str, str]) -> str:
    """Return the description by which the launchers of one job recognize each other."""
    launch_id = TrainerSettings.read(environment).launch_id or ""
    master = Address(route.host, route.port) if route.host else None
    return describe_launch(
        "no --replicas",
        _given_run_id(plan),
        launch_id,
        master,
        plan.command,
        plan.checkpoint_dir,
        has_arguments=len(plan.script) != 1,
    )


def _moved_lighthouse(plan: JobPlan, route: Route, launch: str) -> MovedLighthouse:
    first_addresses = [Address(route.host, port) for port in _ports(plan, route)]
    job_id = JOB_PREFIX + (plan.run_id or DEFAULT_RUN_ID)
    return MovedLighthouse(plan.checkpoint_dir, launch, job_id, first_addresses)


def _given_run_id(plan: JobPlan) -> str:
    return "" if plan.run_id == DEFAULT_RUN_ID else plan.run_id


def _parameters(plan: JobPlan, endpoint: str, route: Route, environment: Mapping[str, str]) -> Parameters:
    """Parse ``--rdzv-conf``, together with the node rank that the route implies."""
    conf: dict[str, Any] = {
        key: plan.rdzv_configs[key] for key in plan.rdzv_configs.keys() - {"lighthouse_port", "rank"}
    }
    if route.mode is Mode.STATIC:
        conf["node_rank"] = plan.node_rank or 0
        if "timeout" in conf:
            conf.setdefault("join_timeout", conf.pop("timeout"))
    elif route.mode in (Mode.EXTERNAL, Mode.DIRECTORY) and plan.node_rank is not None:
        conf["node_rank"] = plan.node_rank
    if route.mode is not Mode.EXTERNAL:
        for key in conf.keys() - KEYS.keys() - IGNORED_C10D_KEYS:
            _log.warning("--rdzv-conf: ignoring unknown setting %s=%s", key, conf.pop(key))
    default_address = str(Variable(LIGHTHOUSE, str).read(environment) or "")
    return parse_parameters(endpoint, plan.min_nodes, plan.max_nodes, conf, default_address)


def _ports(plan: JobPlan, route: Route) -> tuple[int, ...]:
    """Return the ports on which the embedded lighthouse may listen, in order of preference."""
    if "lighthouse_port" not in plan.rdzv_configs:
        return endpoints.lighthouse_ports(route.port)
    text = str(plan.rdzv_configs["lighthouse_port"])
    if not text.isdecimal() or not 1 <= int(text) < PORT_MAX:
        raise UsageError(
            f"--rdzv-conf: invalid lighthouse_port {text!r}. Use a number from 1 to {PORT_MAX - 1}."
        )
    return (int(text),)


def _find_lighthouse_port(plan: JobPlan, host: str, ports: Sequence[int]) -> int:
    job_id = f"{JOB_PREFIX}{plan.run_id or DEFAULT_RUN_ID}"
    return next(
        (port for port in ports if _is_lighthouse(host, port) and accepts_nodes(host, port, job_id)), 0
    )


def _should_host(plan: JobPlan, route: Route) -> bool:
    if route.mode is Mode.STATIC:
        return not plan.node_rank
    if "is_host" not in plan.rdzv_configs:
        return route.host == socket.gethostname() or can_bind(route.host)
    text = str(plan.rdzv_configs["is_host"]).lower()
    try:
        return text in ("t", "y") or (text not in ("f", "n") and parse_flag(text))
    except UsageError as error:
        raise UsageError(f"--rdzv-conf: is_host: {error}") from None


def _start_lighthouse(host: str, ports: Sequence[int], settings: Settings) -> EmbeddedLighthouse:
    bind = "::" if bind_address(host) == "::" else "0.0.0.0"
    for port in ports:
        try:
            reserved = PortPair(bind, port)
        except OSError:
            continue
        return EmbeddedLighthouse.on_new_ports(reserved, settings.token, settings.launch)
    raise UsageError(
        f"cannot start the job's lighthouse: port {ports[-1]} or the next one is in use. Choose another port "
        "with --rdzv-conf lighthouse_port=PORT on all nodes, or use a running lighthouse with "
        "--rdzv-endpoint HOST:PORT."
    )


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
    began_at = time.monotonic()
    logged_at = began_at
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
