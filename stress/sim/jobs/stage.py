"""What the simulated processes of a job know about their surroundings."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple, Protocol

from stress.sim.clock import VirtualClock
from stress.sim.invariants import Findings
from stress.sim.jobs.plan import JobPlan
from stress.sim.jobs.system import File, Queue
from stress.sim.lighthouse import Lighthouse
from stress.sim.member import World
from stress.sim.network import Network, Path
from stress.sim.tasks import OsProcess, Task


class Checkpoint(NamedTuple):
    step: int
    weights: int
    progress: dict[str, int]


class Stage(Protocol):
    """The cluster. Processes report their events to ``invariants``."""

    plan: JobPlan
    clock: VirtualClock
    random: Random
    findings: Findings
    network: Network
    world: World
    lighthouse: Lighthouse
    checkpoint: Checkpoint | None

    @property
    def invariants(self) -> Any: ...

    @property
    def line(self) -> Callable[[str], None]: ...

    def reached(self, step: int) -> None: ...

    def kill_lighthouse(self, lighthouse: Lighthouse) -> None: ...

    def switch_to(self, lighthouse: Lighthouse) -> None: ...


class Node:
    """A launcher, as its agents and workers see it."""

    def __init__(self, cluster: Stage, node: int, path: Path, launch_id: str) -> None:
        self.cluster, self.node, self.path, self.launch_id = cluster, node, path, launch_id
        self.node_rank = node
        self.name = f"launcher{node}#{cluster.world.numbers()}"
        self.os_process, self.inbox = OsProcess(cluster.clock), Queue()
        self._directory: dict[str, bytes] = {}

    @property
    def is_alive(self) -> bool:
        return not self.os_process.dead

    def file(self, name: str) -> File:
        return File(self._directory, name)

    def await_lighthouse(self, worker: Task) -> None:
        """Block a worker until it may use this node's lighthouse address."""
