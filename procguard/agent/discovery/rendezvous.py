"""Connects this node's agent to the lighthouse, which is ProcGuard's rendezvous server.

Each node of a job runs ``procguard-run --nnodes 2 --node-rank N --master-addr A train.py``:

1. ``choose_route`` finds no *external* lighthouse, one that was started separately at ``--rdzv-endpoint``.
   The job therefore needs an *embedded* one, which one of its nodes starts.
2. In ``join_job``, node 0 starts it on A, at a port derived from ``--master-port``. Node 1 polls that *fixed
   address*, and checks that what answers there belongs to its own job (``_find_at_fixed_address``).
3. Both start a ``HostingThread``, which follows the lighthouse if it moves to another node, and connect.

That is the mode ``STATIC``. In ``ELECTED`` (torchrun's c10d backend), any launcher on the endpoint's host may
start the lighthouse. ``DIRECTORY`` has no fixed address: ``HostingThread`` elects a node through the
checkpoint directory. With ``--replicas``, the job's lighthouse already runs, so the nodes of one replica use
it as an external one. ``SINGLE`` (one node) and ``TORCH`` (another torch backend) need no ``join_job``.

Names that tell jobs apart:

- ``run_id`` is ``--rdzv-id``, and ``job_id`` is the name under which the lighthouse keeps that run.
- ``launch_id`` is ``PROCGUARD_LAUNCH_ID``, which a scheduler may set for one start of the job.
- ``launch`` is a text with both IDs and the port, which must be equal on all nodes.
"""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from enum import Enum, auto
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
    is_other_jobs: bool = False


class _Occupant(Enum):
    """What the lighthouse on one of the job's ports means for this node."""

    OWN_JOB = auto()
    SHAREABLE = auto()
    """It belongs to another job, but can serve this one too."""
    RIVAL = auto()
    """A running job has the port that this node needs as node 0."""
    UNUSABLE = auto()
    """Keep waiting. For example, its job has ended, and it will release the port soon."""


class _Target(NamedTuple):
    """The lighthouse to connect to, and how this node presents itself there."""

    parameters: Parameters
    run_id: str
    own_address: str | None
    hosting: HostingThread | None = None
    fixed_address: Address | None = None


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
    is_external = route.mode is Mode.EXTERNAL
    environment = link.environment
    parameters = _parameters(
        plan, plan.rdzv_endpoint or route.host or plan.checkpoint_dir, route, environment
    )
    with ExitStack() as stack:
        if is_external:
            target = _Target(parameters, plan.run_id or DEFAULT_RUN_ID, plan.local_addr)
        else:
            target = _await_embedded(plan, route, parameters, link, stack)
        parameters = target.parameters
        hosting = target.hosting
        rendezvous = _connect(plan, route, target, link)
        stack.callback(rendezvous.leave)
        link.console.lighthouse = Contact(
            parse_address(parameters.lighthouse),
            rendezvous.connect,
            JOB_PREFIX + target.run_id,
            is_separate=is_external,
        )
        if hosting is not None:
            hosting.on_error = rendezvous.expel
            hosting.on_stop_request = link.job_stopping.set
            rendezvous.on_run_ended = hosting.run_ended
        try:
            yield rendezvous
        except LighthouseUnreachable:
            if is_external:
                raise
            raise LighthouseUnreachable(
                f"the node that hosts the job's lighthouse at {parameters.lighthouse} exited or is "
                "unreachable. Restart procguard-run on all nodes. Another node can take over only if all "
                "nodes share a checkpoint directory."
            ) from None


def _await_embedded(
    plan: JobPlan, route: Route, parameters: Parameters, link: GroupLink, stack: ExitStack
) -> _Target:
    """Find or start the job's embedded lighthouse, and wait until it has admitted this launcher."""
    hosting, fixed_address = _find_or_host(plan, route, parameters.join_timeout_s, link, stack)
    lighthouse = hosting.wait_until_joined() if hosting else fixed_address
    if hosting and hosting.is_open_to_network:
        link.console.remark(OPEN_TO_ALL)
    run_id = plan.run_id or DEFAULT_RUN_ID
    source = "--rdzv-endpoint" if plan.rdzv_endpoint else "--master-addr and --master-port"
    if route.mode is Mode.DIRECTORY and hosting:
        source = "--checkpoint-dir"
        run_id = plan.run_id or hosting.state.job
    parameters = parameters._replace(lighthouse=str(lighthouse), lighthouse_source=source)
    # If this node is the endpoint's host, advertise the endpoint's hostname. Do not resolve the name here,
    # because the result may be a loopback address, which other nodes cannot reach.
    own_address = plan.local_addr
    if not own_address and route.host and can_bind(route.host):
        own_address = route.host
    return _Target(parameters, run_id, own_address, hosting, fixed_address)


def _connect(plan: JobPlan, route: Route, target: _Target, link: GroupLink) -> LighthouseRendezvous:
    parameters = target.parameters
    hosting = target.hosting
    is_external = route.mode is Mode.EXTERNAL
    is_one_world = not (plan.replicas or link.replica)
    keep_alive_options = plan.rdzv_configs.keys() & {"keep_alive_interval", "keep_alive_max_attempt"}
    return connect(
        parameters.lighthouse,
        target.run_id,
        parameters.limits._replace(max_restarts=plan.total_restarts),
        lighthouse_source=parameters.lighthouse_source,
        local_world_size=plan.nproc_per_node,
        address=target.own_address,
        node_rank=parameters.node_rank,
        # Only in these modes is the route's port the workers' MASTER_PORT. 0 selects a free port.
        master_port=route.port if route.mode in (Mode.STATIC, Mode.DIRECTORY) else 0,
        join_timeout_s=parameters.join_timeout_s,
        connect_timeout_s=parameters.connect_timeout_s,
        keep_alive_s=parameters.keep_alive_s,
        has_default_keep_alive=not keep_alive_options,
        launcher=hosting.state.token if hosting else "",
        # With these, the rendezvous can exclude or drain this host, and detect mixed ProcGuard versions.
        host=socket.gethostname() if is_one_world else "",
        release=own_release() if is_one_world else "",
        is_shared=is_external,
        # As in torchrun, node 0's address is the workers' MASTER_ADDR, until the lighthouse moves.
        fixed_address=target.fixed_address if route.mode is Mode.STATIC else None,
        may_move=True,
        # A spare must outlast the join timeout while the job trains without it.
        waits_as_spare=route.mode is Mode.DIRECTORY or plan.is_rank_assigned,
        # The user's credentials are for an external lighthouse. An embedded one has its own key, or none.
        environ=link.environment if is_external else {KEYS_VARIABLE: hosting.key_file if hosting else ""},
    )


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
        token=uuid4().hex,  # identifies this launcher
        host=socket.gethostname(),
        launch=_launch(plan, route, link.environment),
        command=digest([os.getcwd(), plan.checkpoint_dir, *plan.command]),
        job_prefix=JOB_PREFIX,
        job_id=plan.run_id or (DEFAULT_RUN_ID if master else ""),
        node_count=0,  # the rendezvous assigns the node ranks
        rank=rank,
        timeout_s=timeout_s,
        # Nonzero if the job has no ID, so that only ``command`` can show that a node belongs to it.
        unnamed_nodes=plan.max_nodes if master and not (_given_run_id(plan) or launch_id) else 0,
    )
    lighthouse = None
    first_port = LIGHTHOUSE_PORT
    if master is not None:
        port, lighthouse, is_other_jobs = _find_at_fixed_address(plan, route, settings, stack)
        settings = settings._replace(
            fixed_address=Address(route.host, port), hosts_fixed_address=lighthouse is not None
        )
        if lighthouse is not None and not plan.checkpoint_dir:
            link.console.remark(DEPENDS_ON_NODE_0)
        if is_other_jobs:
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
    moved = _moved_lighthouse(plan, route, settings.launch)
    # A node that has the address serves it in any case, for nodes that do not know the directory.
    has_address = _should_host(plan, route) and can_bind(route.host)
    while True:
        if not has_address and moved.is_serving():
            return _FixedLighthouse(ports[0])  # after a takeover, ``HostingThread`` finds the new address
        is_taken = False
        for port in [port for port in ports if _is_lighthouse(route.host, port)]:
            occupant = _identify_occupant(plan, route, settings, port)
            if occupant in (_Occupant.OWN_JOB, _Occupant.SHAREABLE):
                return _FixedLighthouse(port, is_other_jobs=occupant is _Occupant.SHAREABLE)
            is_taken |= occupant is _Occupant.RIVAL
        # ``may_appear`` holds briefly while the nodes of an unfinished job may be about to take over.
        if _should_host(plan, route) and not moved.may_appear():
            if (lighthouse := _start_unless_locked(route.host, ports, settings, stack)) is not None:
                return _FixedLighthouse(lighthouse.ports.port, started=lighthouse)
            if is_taken or (settings.rank == 0 and waited_s > CONFLICT_S):
                raise UsageError(
                    f"port {route.port} of {route.host} is in use by another job, or by another node with "
                    "rank 0. Use a unique --master-port for each job, and a unique --node-rank on each node."
                )
        waited_s = next(attempts)


def _identify_occupant(plan: JobPlan, route: Route, settings: Settings, port: int) -> _Occupant:
    """Query a lighthouse without joining it.

    ``visit`` returns whose it is. ``accepts_nodes`` only shows that this job has not ended there.
    """
    address = Address(route.host, port)
    job_id = JOB_PREFIX + settings.job_id
    if settings.rank == 0:  # node 0 starts its own lighthouse, so this one is another launcher's
        answer = visit(
            address, VISIT_TIMEOUT_S, launch=settings.launch, command=settings.command, rank=0, job_id=job_id
        )
        is_running = answer is not None and answer.present > 0 and answer.outcome is None
        return _Occupant.RIVAL if is_running else _Occupant.UNUSABLE
    answer = visit(address, VISIT_TIMEOUT_S, job_id=job_id)
    if answer is None:  # an earlier release, or merely slow
        return _Occupant.OWN_JOB if accepts_nodes(route.host, port, job_id) else _Occupant.UNUSABLE
    if answer.outcome is None and answer.launch == settings.launch:
        return _Occupant.OWN_JOB
    # As in torchrun, jobs with IDs of their own may share a c10d endpoint.
    if route.mode is Mode.ELECTED and _given_run_id(plan) and accepts_nodes(route.host, port, job_id):
        return _Occupant.SHAREABLE
    return _Occupant.UNUSABLE


def _start_unless_locked(
    host: str, ports: Sequence[int], settings: Settings, stack: ExitStack
) -> EmbeddedLighthouse | None:
    """Start the lighthouse, or return None if another launcher on this host has claimed the ports."""
    with suppress(Locked):
        stack.enter_context(host_lock(f"lighthouse-{ports[0]}"))
        return _start_lighthouse(host, ports, settings)
    return None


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
