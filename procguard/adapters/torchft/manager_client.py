"""A drop-in replacement for torchft's ``ManagerClient``.

A rank uses one client for quorum requests and commit votes in its own replica group. To heal (load state from
a peer), it creates another client to look up the peer's checkpoint address.

That lookup is served from the last quorum result when possible, without contacting the peer's
``ManagerServer``. This saves a connection, and works even if authentication blocks connections between
groups.

By default, a rank registers with the lighthouse (the server that forms quorums) on its first call.
"""

from __future__ import annotations

import threading
import time
from datetime import timedelta
from typing import TypeVar

from procguard.adapters.torchft.arguments import check_int, check_str, to_seconds, translate_errors
from procguard.adapters.torchft.connect import Endpoint, make_endpoint
from procguard.adapters.torchft.messages import (
    MANAGER,
    MANAGER_VERSION,
    CheckpointAddress,
    FromClient,
    GetCheckpoint,
    GetGroup,
    GroupDescription,
)
from procguard.adapters.torchft.rank_member import (
    Abortable,
    QuorumRequest,
    RankMember,
    join_rank,
    last_known_member,
    leave_ranks,
)
from procguard.adapters.torchft.results import QuorumResult
from procguard.aliases import keep_old_names
from procguard.errors import UsageError
from procguard.transport.zmq.member_transport import ZmqMemberTransport

DEFAULT_QUORUM_TIMEOUT = timedelta(seconds=60)
RETRY_S = 0.25
RECEIVE_MAX = 100

A = TypeVar("A", GroupDescription, CheckpointAddress)


class ManagerClient:
    """A connection to a ``ManagerServer``.

    Args:
        addr (str): The value of ``ManagerServer.address()``.
        connect_timeout (timedelta): Timeout for the initial connections to the manager and the lighthouse.

    Raises:
        RuntimeError: If the manager does not respond.
    """

    def __init__(self, addr: str, connect_timeout: timedelta) -> None:
        self._connect_timeout_s = to_seconds("connect_timeout", connect_timeout)
        self._lock = threading.Lock()
        self._group: GroupDescription | None = None
        self._joined_ranks: set[int] = set()
        with translate_errors():
            self._addr = check_str("addr", addr)
            if last_known_member(addr) is None:
                self._get_group()

    def register_rank(self, group_rank: int, process_group: Abortable | None = None) -> None:
        """Register this rank with the lighthouse.

        Call this early, so that a crash during startup is detected too. Call it from the main thread, so that
        crashes are detected sooner. torchft has no such method.

        Args:
            group_rank (int): Rank of this process in its replica group.
            process_group (Abortable): The process group to abort when a peer fails.

        Raises:
            RuntimeError: If the rank cannot join.
        """
        with translate_errors():
            member = self._member(group_rank)
        if process_group is not None:
            member.abort_on_failure(process_group)

    def _quorum(
        self,
        group_rank: int,
        step: int,
        checkpoint_metadata: str,
        shrink_only: bool,
        init_sync: bool = True,
        commit_failures: int = 0,
        timeout: timedelta = DEFAULT_QUORUM_TIMEOUT,
        reconfigure_handle: str = "",
    ) -> QuorumResult:
        """Join the next quorum, together with all ranks of the group.

        Args:
            checkpoint_metadata: the address from which peers can fetch this rank's state.
            shrink_only: if True, do not admit new replicas.
            init_sync: if True, all replicas start from the same replica's initial state.
            commit_failures: consecutive failed commits so far. A positive value forces a new quorum ID.
            reconfigure_handle: the handle with which peers connect to this rank's process group.

        Raises:
            TimeoutError: no quorum formed in time.
            RuntimeError: another rank of the group has exited, or the lighthouse rejected the request.
        """
        wait_s = to_seconds("timeout", timeout)
        with translate_errors():
            request = QuorumRequest(
                check_int("step", step),
                check_str("checkpoint_metadata", checkpoint_metadata),
                check_str("reconfigure_handle", reconfigure_handle),
                bool(shrink_only),
                check_int("commit_failures", commit_failures),
                bool(init_sync),
            )
            return self._member(group_rank).quorum(request, wait_s)

    def _checkpoint_metadata(self, rank: int, timeout: timedelta) -> str:
        """Return the latest checkpoint address of a rank in the server's replica group.

        Raises:
            TimeoutError: the server did not respond.
            RuntimeError: the rank has not joined a quorum yet.
        """
        wait_s = to_seconds("timeout", timeout)
        with translate_errors():
            rank = check_int("rank", rank)
            member = last_known_member(self._addr)
            if member is not None:
                metadata = member.ranks[rank].checkpoint_metadata if rank < len(member.ranks) else None
            else:
                metadata = self._request(GetCheckpoint(rank), CheckpointAddress, wait_s).metadata
            if metadata is None:
                raise UsageError(
                    f"rank {rank} of the replica group at {self._addr} has not joined a quorum yet"
                )
            return metadata

    def should_commit(
        self,
        group_rank: int,
        step: int,
        should_commit: bool,
        timeout: timedelta,
    ) -> bool:
        """Vote on a step, and return True if every rank of the replica group voted to commit it.

        Args:
            group_rank (int): The voting rank.
            step (int): The step to vote on.
            should_commit (bool): This rank's vote.
            timeout (timedelta): Maximum time to wait for the other votes.

        Raises:
            TimeoutError: If not all ranks vote in time.
            RuntimeError: If another rank of the group has exited.
        """
        wait_s = to_seconds("timeout", timeout)
        with translate_errors():
            return self._member(group_rank).vote(check_int("step", step), bool(should_commit), wait_s)

    def shutdown(self) -> None:
        """Deregister the ranks that joined through this client. Not part of torchft's API."""
        group = self._group
        taken = tuple(self._joined_ranks)
        if group is not None:
            leave_ranks(group.run, *taken)

    def _member(self, group_rank: int) -> RankMember:
        group = self._get_group()
        if check_int("group_rank", group_rank) >= group.world_size:
            raise UsageError(
                f"group_rank {group_rank} is out of range; it must be less than the ManagerServer's "
                f"world_size ({group.world_size})"
            )
        self._joined_ranks.add(group_rank)
        return join_rank(group, group_rank, self._connect_timeout_s)

    def _get_group(self) -> GroupDescription:
        with self._lock:
            if self._group is None:
                try:
                    self._group = self._request(
                        GetGroup(MANAGER_VERSION), GroupDescription, self._connect_timeout_s
                    )
                except TimeoutError as error:
                    raise RuntimeError(
                        f"no manager responded at {self._addr} within {self._connect_timeout_s:g} "
                        "s; check that rank 0 of that replica group is running and that the "
                        "address matches ManagerServer.address()"
                    ) from error
            return self._group

    def _request(self, message: FromClient, kind: type[A], timeout_s: float) -> A:
        """Send a request on a temporary connection, since a client sends only one or two requests."""
        address, _, name = (self._addr.partition("://")[2] or self._addr).partition("/")
        transport = _connect(make_endpoint(address, name))
        try:
            deadline = time.monotonic() + timeout_s
            while True:
                left_s = deadline - time.monotonic()
                if left_s <= 0:
                    transport.reconnect()  # drop unsent frames, so that close does not linger
                    raise TimeoutError(f"the manager at {self._addr} did not respond within {timeout_s:g} s")
                transport.send(MANAGER.encode(message))
                transport.wait(min(RETRY_S, left_s))
                for frame in transport.receive(RECEIVE_MAX):
                    answer = MANAGER.try_decode(frame)
                    if isinstance(answer, kind):
                        return answer
        finally:
            transport.close()


def _connect(endpoint: Endpoint) -> ZmqMemberTransport:
    keys = endpoint.keys.within_group() if endpoint.keys else None
    return ZmqMemberTransport(endpoint.address.host, endpoint.address.port, keys)


keep_old_names(__name__)
