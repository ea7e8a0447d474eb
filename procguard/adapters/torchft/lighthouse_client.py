"""A drop-in replacement for torchft's ``LighthouseClient``. The lighthouse is the quorum server.

In torchft, any process may send requests for any ``replica_id``. ProcGuard's lighthouse instead identifies
each process by a random token, and rejects a second process with the same ``replica_id``. This client
therefore derives its token from the ``replica_id``, so that all clients for one replica look like a single
process.

No heartbeats are sent in the background. A replica counts as alive only while some client keeps calling
``heartbeat`` or is blocked in ``quorum``.
"""

from __future__ import annotations

import hashlib
import secrets
import threading
import time
import weakref
from collections.abc import Callable, Hashable, Iterable, Mapping
from contextlib import closing
from datetime import timedelta
from functools import partial

from procguard.adapters.torchft.arguments import check_int, check_str, to_seconds, translate_errors
from procguard.adapters.torchft.connect import Endpoint, make_endpoint
from procguard.adapters.torchft.results import Quorum, encode_member_data, to_torchft_quorum
from procguard.admin.query import Observer
from procguard.client.membership.lighthouse_client import LighthouseClient as MemberClient
from procguard.client.membership.lighthouse_client import explain_unreachable
from procguard.client.membership.membership import TOKEN_BYTES, this_process
from procguard.env import parse_name
from procguard.errors import LighthouseUnreachable
from procguard.transport.zmq.member_transport import ZmqMemberTransport
from procguard.wire.codec import encode
from procguard.wire.messages import Heartbeat, Hello, Incarnation, Participant, Phase, Rank
from procguard.wire.messages import Quorum as FormedQuorum
from procguard.wire.snapshot_messages import SnapshotRequest

HEARTBEAT_TIMEOUT = timedelta(seconds=5)
HEARTBEATS_PER_TIMEOUT = 4
_NO_INCARNATION = Incarnation(0, 0)
"""A placeholder. The lighthouse assigns the real incarnation (a per-join ID) when the replica joins."""


class LighthouseClient:
    """A connection to a lighthouse.

    Args:
        addr (str): Lighthouse address, such as ``http://host:29510``.
        connect_timeout (timedelta): Timeout for the initial connection.

    Raises:
        RuntimeError: If the lighthouse does not respond.
    """

    def __init__(self, addr: str, connect_timeout: timedelta) -> None:
        self.addr = addr
        self.connect_timeout = connect_timeout
        self._members: dict[str, _Member] = {}
        self._lock = threading.Lock()
        with translate_errors():
            self._endpoint = make_endpoint(addr)
            _check_reachable(self._endpoint, to_seconds("connect_timeout", connect_timeout))
        self._finalizer = weakref.finalize(self, _close_all, self._members)
        self._finalizer.atexit = False  # a thread that still waits in ``quorum`` must not block exit

    def quorum(
        self,
        replica_id: str,
        timeout: timedelta,
        address: str | None = None,
        store_address: str | None = None,
        step: int | None = None,
        world_size: int | None = None,
        shrink_only: bool | None = None,
        data: dict[Hashable, object] | None = None,
    ) -> Quorum:
        """Join the next quorum and wait for it to form. The replica counts as alive while it waits.

        Args:
            replica_id (str): ID of the requesting replica.
            timeout (timedelta): Maximum time to wait.
            address (str): Manager address to share with the other members.
            store_address (str): Store address to share with the other members.
            step (int): Current step of the replica.
            world_size (int): Number of ranks in the replica.
            shrink_only (bool): If True, do not admit new replicas.
            data (dict): JSON-serializable data to share with the other members, at most 64 KiB.

        Returns:
            Quorum: The new quorum.

        Raises:
            TimeoutError: If no quorum forms in time. The message gives the reason.
            RuntimeError: If the lighthouse rejects the request or an argument is invalid.
        """
        with translate_errors():
            wait_s = to_seconds("timeout", timeout)
            participant = Participant(
                replica_id=parse_name(replica_id),
                incarnation=_NO_INCARNATION,
                round=0,
                step=check_int("step", 0 if step is None else step),
                committed_in=0,
                world_size=check_int("world_size", 0 if world_size is None else world_size),
                address=check_str("address", "" if address is None else address),
                shrink_only=bool(shrink_only),
                commit_failures=0,
                data=encode_member_data(
                    check_str("store_address", "" if store_address is None else store_address), data
                ),
                ranks=(Rank("", ""),),
            )
            return to_torchft_quorum(self._member(replica_id).quorum(participant, wait_s))

    def heartbeat(self, replica_id: str, timeout: timedelta = HEARTBEAT_TIMEOUT) -> None:
        """Send a heartbeat. A replica that was marked as failed rejoins.

        Returns immediately if a ``quorum`` call for the same replica is in progress.

        Args:
            replica_id (str): ID of the replica.
            timeout (timedelta): Maximum time to wait for a response.

        Raises:
            TimeoutError: If the lighthouse does not respond.
            RuntimeError: If the lighthouse rejects the heartbeat.
        """
        with translate_errors():
            self._member(replica_id).keep_alive(to_seconds("timeout", timeout))

    def _member(self, replica_id: str) -> _Member:
        with self._lock:
            if replica_id not in self._members:
                self._members[replica_id] = _Member(self._endpoint, parse_name(replica_id))
            return self._members[replica_id]


class _Member:
    """The lighthouse connection for one ``replica_id``. Calls are serialized by a lock."""

    def __init__(self, endpoint: Endpoint, replica_id: str) -> None:
        self._lock = threading.Lock()
        self._joined = False
        self._round = 0
        hello = Hello(
            job_id=endpoint.job_id,
            replica_id=replica_id,
            token=_token(endpoint.job_id, replica_id),
            process=this_process(),
        )
        self._transport = _HeartbeatTransport(endpoint)
        self._client = MemberClient(
            self._transport, hello, endpoint.display_address, on_new_incarnation=lambda welcome: None
        )
        self._token = hello.token

    def quorum(self, participant: Participant, timeout_s: float) -> FormedQuorum:
        with self._lock:
            deadline = time.monotonic() + timeout_s
            if not self._joined:
                self._join(timeout_s)
            # Number the requests by timestamp, so that clients with the same replica ID do not collide.
            self._round = max(self._round + 1, time.time_ns() // 1000)
            welcome = self._client.welcome
            self._transport.start_heartbeats(
                welcome.settings.thread_heartbeat_timeout_s / HEARTBEATS_PER_TIMEOUT,
                partial(self._heartbeat, participant.step),
            )
            try:
                participant = participant._replace(round=self._round, incarnation=welcome.incarnation)
                return self._client.quorum(participant, max(0.0, deadline - time.monotonic()))
            finally:
                self._transport.stop_heartbeats()

    def keep_alive(self, timeout_s: float) -> None:
        """Keep the replica alive by resending its join request.

        The caller needs an acknowledgment, and the lighthouse does not reply to plain heartbeats. This method
        does nothing while another call is keeping the replica alive.
        """
        if self._lock.acquire(blocking=False):
            try:
                self._join(timeout_s)
            finally:
                self._lock.release()

    def close(self) -> None:
        with self._lock:
            self._client.close()

    def _join(self, timeout_s: float) -> None:
        try:
            self._client.join(timeout_s)
        except ConnectionError as error:
            raise TimeoutError(str(error)) from error
        self._joined = True

    def _heartbeat(self, step: int) -> bytes:
        incarnation = self._client.welcome.incarnation
        return encode(
            Heartbeat(
                self._token,
                incarnation,
                threaded=True,
                stopped=False,
                phase=Phase.QUORUM,
                progress=0,
                step=step,
            )
        )


class _HeartbeatTransport(ZmqMemberTransport):
    """A transport that sends heartbeats while it waits for a reply."""

    def __init__(self, endpoint: Endpoint) -> None:
        super().__init__(endpoint.address.host, endpoint.address.port, endpoint.keys)
        self._interval_s = 0.0
        self._make_heartbeat: Callable[[], bytes] | None = None
        self._heartbeat_at = 0.0

    def start_heartbeats(self, interval_s: float, make_heartbeat: Callable[[], bytes]) -> None:
        self._interval_s = interval_s
        self._make_heartbeat = make_heartbeat
        self._heartbeat_at = 0.0

    def stop_heartbeats(self) -> None:
        self._make_heartbeat = None

    def wait(self, timeout_s: float, fds: Iterable[int] = ()) -> list[int]:
        if self._make_heartbeat is None:
            return super().wait(timeout_s, fds)
        now = time.monotonic()
        if now >= self._heartbeat_at:
            self.send(self._make_heartbeat())
            self._heartbeat_at = now + self._interval_s
        return super().wait(min(timeout_s, self._heartbeat_at - now), fds)


def _check_reachable(endpoint: Endpoint, timeout_s: float) -> None:
    """Check that the lighthouse responds, by querying a random job ID that does not exist."""
    transport = ZmqMemberTransport(endpoint.address.host, endpoint.address.port, endpoint.keys)
    request = SnapshotRequest(secrets.token_hex(TOKEN_BYTES))
    with closing(Observer(transport)) as observer:
        if observer.request(request, lambda frame: frame, timeout_s) is None:
            raise LighthouseUnreachable(
                explain_unreachable(endpoint.display_address, timeout_s, transport.explain())
            )


def _close_all(members: Mapping[str, _Member]) -> None:
    for member in members.values():
        member.close()


def _token(job_id: str, replica_id: str) -> bytes:
    name = f"torchft LighthouseClient\0{job_id}\0{replica_id}"
    return hashlib.sha256(name.encode()).digest()[:TOKEN_BYTES]
