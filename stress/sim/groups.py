"""Simulated transport for replica groups with several ranks, whose server runs in rank 0's session.

The server, its core and the ranks' client are real. Each server has its own network, so partitioning a
machine from the lighthouse does not separate the ranks of a group.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from procguard.client.group.client import GroupClient, Member
from procguard.transport.base import Frame
from procguard.wire.messages import Cause, Incarnation
from stress.sim.clock import VirtualClock
from stress.sim.network import MemberEnd, Network, Path
from stress.sim.tasks import Task

HOST = "group"


class GroupNetworks:
    """The group servers' networks, by address."""

    def __init__(self, clock: VirtualClock, random: Random, path: Callable[[], Path]) -> None:
        self._clock = clock
        self._random = random
        self._path = path
        self._networks: dict[str, Network] = {}

    def open(self, on_input: Callable[[], None]) -> SimRankServer:
        """Open a group server at a new address."""
        address = f"{HOST}:{len(self._networks) + 1}"
        network = self._networks[address] = Network(self._clock, self._random)
        return SimRankServer(address, network, on_input)

    def connect(self, host: str, port: int, on_input: Callable[[], None]) -> MemberEnd:
        """Connect a rank to its group's server."""
        return MemberEnd(self._networks[f"{host}:{port}"], self._path(), on_input)


class SimRankServer:
    """A ``RankServer``: the listening end of a small network."""

    def __init__(self, address: str, network: Network, on_input: Callable[[], None]) -> None:
        self.address = address
        self._end = network.open(on_input)

    def fileno(self) -> int:
        """Return a dummy descriptor, because input wakes the loop directly."""
        return -1

    def has_input(self) -> bool:
        return self._end.has_input

    def drain(self, count_max: int) -> list[Frame]:
        return [inbound for inbound in self._end.drain(count_max) if isinstance(inbound, Frame)]

    def send(self, peer: bytes, frame: bytes) -> bool:
        return self._end.send(peer, frame)

    def close(self) -> None:
        """Close all connections. This also simulates a process exit."""
        self._end.hang_up()


class GroupEnd:
    """A rank's connection to its group, for tasks that wait in virtual time.

    ``lookup`` is passed to ``GroupClient``.
    """

    def __init__(
        self,
        name: str,
        rank: int,
        group_networks: GroupNetworks,
        lookup: Callable[[float], tuple[str, int] | None],
        member: Member,
    ) -> None:
        self._group_networks = group_networks
        self._clock = group_networks._clock
        self._ends: list[MemberEnd] = []
        self._waits: Task | None = None
        self._is_woken = False
        self.client = GroupClient(name, rank, lookup, self._connect, member, self._clock, _sleep)

    def on_evicted(self, incarnation: Incarnation, cause: Cause) -> None:
        self.client.on_evicted(incarnation, cause)

    def on_rank_left(self, error: Exception) -> None:
        self._is_woken = True
        self.client.on_rank_left(error)
        self._wake()

    def abort(self, error: Exception) -> None:
        """Report that the group has failed."""
        self._is_woken = True
        self.client.abort(error)
        self._wake()

    def close(self) -> None:
        """Close the connection gracefully."""
        self.client.close()

    def hang_up(self) -> None:
        """Close the connections after the process has died."""
        for end in self._ends:
            end.close()
        self.client._wakeup.close()

    def _connect(self, host: str, port: int) -> MemberEnd:
        end = self._group_networks.connect(host, port, self._wake)

        def wait(timeout_s: float, fds: tuple[int, ...]) -> list[int]:
            task = self._waits = Task.current
            assert task is not None
            incoming = end.request_socket.incoming
            task.wait_until(lambda: bool(incoming) or self._is_woken, self._clock.now + timeout_s)
            self._waits, self._is_woken = None, False
            return []

        end.waiting = wait
        self._ends.append(end)
        return end

    def _wake(self) -> None:
        if self._waits is not None:
            self._waits.wake()


def _sleep(seconds: float) -> None:
    assert Task.current is not None
    Task.current.sleep(seconds)
