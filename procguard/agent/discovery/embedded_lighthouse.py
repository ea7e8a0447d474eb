"""Runs a lighthouse as a child of a launcher, for jobs that do not specify one.

``PortPair`` reserves its ports, and ``EmbeddedLighthouse`` keeps its process running. The functions below
them probe addresses. To *visit* a lighthouse is to request its owner and its job's settings without joining.

Without a job key, any client that can reach the port can join the job, as with torchrun's store.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from subprocess import DEVNULL
from tempfile import TemporaryDirectory
from typing import BinaryIO, TypeVar

from procguard.admin.query import Observer, read_snapshot, reading_keys
from procguard.env import PORT_MAX, Address
from procguard.errors import SignalException, UsageError
from procguard.lighthouse.epoch_file import EpochFile
from procguard.system.helper_process import HelperProcess
from procguard.system.network.addresses import LOOPBACK, is_loopback, reachable_address, resolve
from procguard.system.signals import HELPER_STOP_SIGNAL
from procguard.transport.zmq.keys import MemberKeys
from procguard.transport.zmq.member_transport import ZmqMemberTransport, answered_over_ipv6
from procguard.wire.codec import try_decode
from procguard.wire.node_list_messages import NodeListAnswer, NodeListRequest, Presence
from procguard.wire.protocol import Message
from procguard.wire.rendezvous_messages import RunEnd
from procguard.wire.snapshot_messages import MemberState, Snapshot, SnapshotRequest

T = TypeVar("T")

RESTART_DELAY_S = 0.2
START_TIMEOUT_S = 60.0
LEAVE_TIMEOUT_S = 10.0
"""How long node 0 waits for the other nodes to disconnect after the run has ended."""
POLL_S = 0.05
WARN_OFF_TIMEOUT_S = 10.0
PORT_ATTEMPTS_MAX = 1000
_LIVE_STATES = (MemberState.ALIVE, MemberState.SUSPECT)
_VISIT = NodeListRequest(
    token="visitor",
    host="",
    launch="",
    command="",
    job_id="",
    presence=Presence.VISITING,
    node_count=0,
    is_rank_fixed=False,
    rank=None,
    grant=None,
    directory="",
    can_succeed=False,
    silent_s=0.0,
)


class Locked(OSError):
    """Another launcher on this host has a lock."""


class PortPair:
    """Reserves a lighthouse's two ports against other launchers on this host, also while it restarts.

    Raises:
        Locked: another launcher has reserved a port.
        OSError: a port is in use.
    """

    def __init__(self, bind: str, port: int) -> None:
        self.bind = bind
        self.port = port
        with ExitStack() as stack:
            for needed in (port, port + 1):
                stack.enter_context(host_lock(f"port-{needed}"))
                if not can_bind(bind, needed):
                    raise OSError(f"port {needed} is in use")
            self._stack = stack.pop_all()

    @classmethod
    def first_free(cls, bind: str, first: int) -> PortPair:
        """Reserve the first free pair from ``first`` on. Raises ``UsageError`` if there is none."""
        for port in range(first, min(PORT_MAX, first + 2 * PORT_ATTEMPTS_MAX), 2):
            with suppress(OSError):
                return cls(bind, port)
        raise UsageError(f"no port from {first} on is free for the lighthouse. Set --master-port.")

    def close(self) -> None:
        self._stack.close()


class EmbeddedLighthouse:
    """Runs a lighthouse process, and restarts it if it exits, until ``close`` is called.

    Args:
        owner: this launcher's token.
        launch: the settings that the job's other launchers must have.
        after_epoch: the epoch of the lighthouse that this one succeeds, or 0 for a new job.
        keys: the job key, or None to admit any client.

    Raises:
        UsageError: The lighthouse cannot be started.
    """

    def __init__(
        self, ports: PortPair, owner: str, launch: str, after_epoch: int = 0, keys: MemberKeys | None = None
    ) -> None:
        self.ports = ports
        self.keys = keys
        self._address = Address({"0.0.0.0": LOOPBACK, "::": "::1"}.get(ports.bind, ports.bind), ports.port)
        with ExitStack() as stack:
            try:
                directory = TemporaryDirectory(prefix="procguard_lighthouse_", ignore_cleanup_errors=True)
                state_dir = Path(stack.enter_context(directory))
                log = stack.enter_context((state_dir / "lighthouse.log").open("a+b"))
                if after_epoch:
                    # The new process reads this file, and so starts with a later epoch than its predecessor.
                    EpochFile(state_dir, after_epoch).close()
                self._helper = HelperProcess(
                    "procguard.lighthouse.cli",
                    *("--port", str(ports.port), "--bind", ports.bind, "--insecure", "--http-port", "0"),
                    *("--log-level", "warning", "--state-dir", directory.name, "--owner", owner, launch),
                    *(("--job-public-key", keys.public) if keys else ()),
                    stdout=DEVNULL,
                    stderr=log,
                )
            except OSError as error:
                raise UsageError(f"cannot start the job's lighthouse: {error}") from None
            stack.callback(self._helper.close, HELPER_STOP_SIGNAL)
            self._wait_until_listening(owner, log)
            self._helper.keep_running("the lighthouse", RESTART_DELAY_S)
            self._stack = stack.pop_all()

    @classmethod
    def on_new_ports(
        cls, ports: PortPair, owner: str, launch: str, keys: MemberKeys | None = None
    ) -> EmbeddedLighthouse:
        """Start a job's first lighthouse, and release ``ports`` if that fails."""
        try:
            return cls(ports, owner, launch, keys=keys)
        except BaseException:
            ports.close()
            raise

    def close(self) -> None:
        """Stop the lighthouse without waiting for the other nodes."""
        self._stack.close()

    def wait_for_nodes(self, exc_type: type[BaseException] | None) -> None:
        """Wait until the other nodes of a rendezvous have left, unless this one exits on a stop signal."""
        is_interrupted = exc_type is not None and issubclass(exc_type, (SignalException, KeyboardInterrupt))
        # Keep the lighthouse up until the other nodes have received the job's result. They may still be
        # training, so the wait is unlimited unless this node exits with an exception.
        while exc_type is None and self._has_running_nodes():
            time.sleep(10 * POLL_S)
        until = time.monotonic() + (0.0 if is_interrupted else LEAVE_TIMEOUT_S)
        while time.monotonic() < until and self._has_members():
            time.sleep(POLL_S)

    def _has_running_nodes(self) -> bool:
        found = _snapshot(self._address, "", LEAVE_TIMEOUT_S)
        runs = [job.run for job in found.jobs if job.run] if found else []
        return any(run.nodes and run.status.end is RunEnd.OPEN for run in runs)

    def _wait_until_listening(self, owner: str, log: BinaryIO) -> None:
        deadline = time.monotonic() + START_TIMEOUT_S
        while (answer := visit(self._address, 10 * POLL_S, self.keys)) is None or answer.owner != owner:
            if self._helper.process.poll() is not None or time.monotonic() > deadline:
                log.seek(0)
                *_, why = log.read().decode(errors="replace").strip().split("Error: ")
                raise UsageError(f"cannot start the job's lighthouse: {why or 'no response'}")
            time.sleep(POLL_S)

    def _has_members(self) -> bool:
        found = _snapshot(self._address, "", LEAVE_TIMEOUT_S)
        return found is not None and any(
            member.state in _LIVE_STATES for job in found.jobs for member in job.members
        )


def visit(
    address: Address, timeout_s: float, keys: MemberKeys | None = None, **fields: str | int
) -> NodeListAnswer | None:
    """Find out whose lighthouse listens at ``address``. ``fields`` are those of a ``NodeListRequest``."""

    def read(frame: bytes) -> NodeListAnswer | None:
        message = try_decode(frame)
        return message if isinstance(message, NodeListAnswer) else None

    return _request(address, _VISIT._replace(**fields), read, timeout_s, keys)  # type: ignore[arg-type]


def warn_off(address: Address, launch: str, command: str) -> None:
    """Tell the launcher that has this job's port to reject this job's other nodes, which will go there.

    Two jobs were started with the same address. The visit claims node rank 0, which shows the lighthouse that
    a second job exists (see ``lighthouse.other_jobs``).
    """
    deadline = time.monotonic() + WARN_OFF_TIMEOUT_S
    while (left_s := deadline - time.monotonic()) > 0:
        answer = visit(address, left_s, launch=launch, command=command, rank=0)
        # The lighthouse compares ``command`` with its owner's, so retry until the owner is ``present``. With
        # another ``launch``, this job's nodes can tell without help that it is not their lighthouse.
        if answer is None or answer.present or answer.launch != launch:
            return
        time.sleep(POLL_S)


def accepts_nodes(host: str, port: int, job_id: str) -> bool:
    """Whether a lighthouse is reachable at this address and the job has not already ended on it.

    An embedded lighthouse exits soon after its job ends, so new nodes must not join it.
    """
    found = _snapshot(Address(host, port), job_id, 2.0)
    return found is not None and all(job.run.status.end is RunEnd.OPEN for job in found.jobs if job.run)


def bind_address(host: str) -> str:
    """Return the address to listen on, for a lighthouse that its clients reach as ``host``."""
    if host == LOOPBACK:
        return LOOPBACK
    # This host's own name may resolve to IPv4's loopback here, and to an IPv6 address elsewhere.
    needs_ipv6 = _is_ipv6_only(host) or (not is_loopback(host) and ":" in reachable_address(host))
    return "::" if needs_ipv6 else "0.0.0.0"


def _is_ipv6_only(host: str) -> bool:
    return all(":" in address for address in resolve(host) or [host])


def can_bind(host: str, port: int = 0) -> bool:
    """Return whether ``host`` is this host, and ``port`` is free on it."""
    addresses = resolve(host)
    if not addresses:
        return False
    address = min(addresses, key=lambda address: ":" in address)  # prefers IPv4
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with suppress(OSError, OverflowError), socket.socket(family) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((address, port))
        return True
    return False


def host_lock(name: str) -> socket.socket:
    """Take a lock that lasts until the result is closed. Raises ``Locked`` if another process has it.

    The lock is an abstract Unix socket. Like a TCP port, it is scoped to the network namespace.
    """
    lock = socket.socket(socket.AF_UNIX)
    try:
        lock.bind(f"\0procguard-{name}")
    except OSError:
        lock.close()
        raise Locked(name) from None
    return lock


def _snapshot(address: Address, job_id: str, timeout_s: float) -> Snapshot | None:
    return _request(address, SnapshotRequest(job_id), read_snapshot, timeout_s)


def _request(
    address: Address,
    message: Message,
    read: Callable[[bytes], T | None],
    timeout_s: float,
    keys: MemberKeys | None = None,
) -> T | None:
    if _is_ipv6_only(address.host):  # the transport would try IPv4 for longer than the timeout
        answered_over_ipv6[address.host, address.port] = True
    transport = ZmqMemberTransport(
        address.host, address.port, reading_keys(address, keys), follows_moves=False
    )
    with closing(Observer(transport)) as observer:
        return observer.request(message, read, timeout_s)
