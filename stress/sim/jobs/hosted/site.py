"""The machines of a job, each with its own clocks and mount, and the links between them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from random import Random

from procguard.env import LIGHTHOUSE_PORT, Address
from stress.sim.clock import SkewedClock, VirtualClock
from stress.sim.jobs.hosted.storage import Mount
from stress.sim.network import Network, Path

UPTIME_MAX_S = 1000 * 86400.0
RATE_ERROR = 0.05
WALL_CLOCK_ERROR_MS = 6 * 3_600_000


class Host:
    """One machine, from its boot until it loses power. Its replacement has the same address."""

    def __init__(self, node: int, clock: VirtualClock, mount: Mount, random: Random) -> None:
        self.node, self.address, self.mount = node, address_of(node), mount
        rate = 1 + RATE_ERROR * random.choice([-1.0, 1.0, random.uniform(-1, 1)])
        self.clock = SkewedClock(clock, random.choice([10.0, random.uniform(0, UPTIME_MAX_S)]), rate)
        error_ms = random.randint(-WALL_CLOCK_ERROR_MS, WALL_CLOCK_ERROR_MS)
        self.clock_is_back_ms = int(1000 * (self.clock.now - clock.now)) + error_ms
        """What to subtract from ``clock`` to get a wall clock that is wrong by up to some hours."""


class Site:
    """The nodes of a job, and one ``Network`` for each node's address.

    Attributes:
        files: the content of the lease's directory.
        hosts: the machines that have power, by node.
    """

    def __init__(self, nodes: int, clock: VirtualClock, random: Random, new_path: Callable[[], Path]) -> None:
        self.files: dict[str, bytes] = {}
        self.hosts: dict[int, Host] = {}
        self.networks = [Network(clock, random) for _ in range(nodes)]
        self._nodes = {address_of(node): node for node in range(nodes)}
        self._clock, self._random, self._new_path = clock, random, new_path
        self._paths: dict[tuple[Host, int], Path] = {}
        self._cuts: Counter[tuple[int, int]] = Counter()

    def boot(self, node: int) -> Host:
        """Return a node's machine, which is new if the node had no power."""
        if node not in self.hosts:
            self.hosts[node] = Host(node, self._clock, Mount(self.files, self._random), self._random)
            self._update()
        return self.hosts[node]

    def power_off(self, node: int) -> None:
        del self.hosts[node]
        self._update()

    def route(self, host: Host, address: Address) -> tuple[Network, Path]:
        node = self._nodes[address]
        if (host, node) not in self._paths:
            self._paths[host, node] = self._new_path()
            self._update()
        return self.networks[node], self._paths[host, node]

    def cut(self, links: Iterable[tuple[int, int]], length_s: float) -> None:
        """Drop the packets between these (source, destination) nodes."""
        cuts = Counter(links)
        self._change_cuts(self._cuts.update, cuts)
        self._clock.after(length_s, self._change_cuts, self._cuts.subtract, cuts)

    def _change_cuts(self, change: Callable[..., None], cuts: Counter[tuple[int, int]]) -> None:
        change(cuts)
        self._update()

    def _update(self) -> None:
        for (host, node), path in self._paths.items():
            is_off = node not in self.hosts
            path.vanished = self.hosts.get(host.node) is not host
            path.blocked = [self._cuts[host.node, node] + is_off, self._cuts[node, host.node]]


def address_of(node: int) -> Address:
    return Address(f"node{node}", LIGHTHOUSE_PORT)
