"""A drop-in replacement for torchft's ``ManagerServer``, which runs in rank 0 of each replica group.

In torchft, all of a group's coordination goes through this server. In ProcGuard, each rank connects to the
lighthouse (the server that forms quorums) itself. This server therefore only answers two read-only queries:
the group's connection details, and a rank's checkpoint address.

Clients are authenticated only if ``PROCGUARD_KEYS`` is set.
"""

from __future__ import annotations

import logging
import secrets
import select
import threading
import weakref
from datetime import timedelta

from procguard.adapters.torchft.arguments import parse_bind, to_seconds, translate_errors
from procguard.adapters.torchft.connect import make_endpoint
from procguard.adapters.torchft.messages import (
    MANAGER,
    CheckpointAddress,
    FromServer,
    GetCheckpoint,
    GetGroup,
    GroupDescription,
    ManagerMessage,
)
from procguard.adapters.torchft.rank_member import join_rank, last_known_member, leave_ranks
from procguard.env import parse_name
from procguard.errors import ProtocolError, UsageError
from procguard.system.wakeup import Wakeup
from procguard.transport.zmq.rank_server import ZmqRankServer

_log = logging.getLogger(__name__)

MESSAGES_PER_POLL_MAX = 1_000
RUN_ID_BYTES = 8
WORLD_SIZE_MAX = 1 << 16
SHUTDOWN_TIMEOUT_S = 5.0


class ManagerServer:
    """The manager of a replica group. Rank 0 creates it and thereby registers with the lighthouse.

    Args:
        replica_id (str): ID of the group, unique across restarts. torchft's Manager appends a UUID.
        lighthouse_addr (str): Lighthouse address, such as ``http://host:29510``.
        hostname (str): Hostname at which peers can reach this machine.
        bind (str): Address to listen on, such as ``[::]:0``.
        store_addr (str): Address of the group's store.
        world_size (int): Number of ranks in the group.
        heartbeat_interval (timedelta): Ignored, because the lighthouse sets the interval.
        connect_timeout (timedelta): Timeout for the initial connection to the lighthouse.
        quorum_retries (int): Ignored, because requests are retried until the caller's timeout expires.

    Raises:
        RuntimeError: If the lighthouse is unreachable or rejects the group, or an argument is invalid.
    """

    def __init__(
        self,
        replica_id: str,
        lighthouse_addr: str,
        hostname: str,
        bind: str,
        store_addr: str,
        world_size: int,
        heartbeat_interval: timedelta,
        connect_timeout: timedelta,
        quorum_retries: int,
    ) -> None:
        connect_s = to_seconds("connect_timeout", connect_timeout)
        to_seconds("heartbeat_interval", heartbeat_interval)
        with translate_errors():
            if type(world_size) is not int or not 1 <= world_size <= WORLD_SIZE_MAX:
                raise UsageError(f"world_size is {world_size!r}; expected a positive integer")
            endpoint = make_endpoint(lighthouse_addr, parse_name(replica_id))
            host, port = parse_bind(bind)
            server = ZmqRankServer(hostname, endpoint.keys, bind=host, port=port)
            self._address = f"http://{server.address}"
            if endpoint.keys:  # clients look up the authentication key by replica ID
                self._address += f"/{replica_id}"
            group = GroupDescription(
                lighthouse=str(endpoint.address),
                replica_id=replica_id,
                run=secrets.token_hex(RUN_ID_BYTES),
                world_size=world_size,
                address=self._address,
                store_address=store_addr,
            )
            try:
                join_rank(group, 0, connect_s)
            except BaseException:
                server.close()
                raise
        running = _ServerThread(server, group)
        self._finalizer = weakref.finalize(self, running.stop)
        self._finalizer.atexit = False  # at exit, this rank's monitor process notifies the lighthouse

    def address(self) -> str:
        """Return the address to pass to ``ManagerClient``.

        Returns:
            str: ``http://host:port``, followed by the group's name if authentication is enabled.
        """
        return self._address

    def shutdown(self) -> None:
        """Leave the job and close the port. Repeated calls have no effect."""
        self._finalizer()


class _ServerThread:
    """Answers client queries.

    It holds no reference to the ``ManagerServer``, so that the server object can be garbage collected.
    """

    def __init__(self, server: ZmqRankServer, group: GroupDescription) -> None:
        self._server = server
        self._group = group
        self._wakeup = Wakeup()
        self._stopping = False
        self._thread = threading.Thread(target=self._run, name="procguard-torchft-manager", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        poller = select.poll()
        poller.register(self._server.fileno(), select.POLLIN)
        poller.register(self._wakeup, select.POLLIN)
        while not self._stopping:
            for peer, frame in self._server.drain(MESSAGES_PER_POLL_MAX):
                try:
                    answer = self._answer(MANAGER.decode(frame))
                except ProtocolError as error:
                    _log.warning("Dropped a message for the manager of %s: %s", self._group.replica_id, error)
                    continue
                if answer is not None:
                    self._server.send(peer, MANAGER.encode(answer))
            if not self._server.has_input():
                poller.poll()
        self._server.close()
        self._wakeup.close()

    def _answer(self, message: ManagerMessage) -> FromServer | None:
        if isinstance(message, GetGroup):
            return self._group
        if isinstance(message, GetCheckpoint):
            member = last_known_member(self._group.address)
            ranks = member.ranks[message.group_rank :] if member else ()
            return CheckpointAddress(ranks[0].checkpoint_metadata if ranks else None)
        return None

    def stop(self) -> None:
        leave_ranks(self._group.run, 0)
        self._stopping = True
        self._wakeup.wake()
        self._thread.join(SHUTDOWN_TIMEOUT_S)
