"""One node's ``procguard-run --replicas``: the real ``Supervision`` and ``Reporter`` in a simulated loop."""

from __future__ import annotations

import signal
from typing import TYPE_CHECKING, Any, cast

from procguard.agent.embedded_lighthouse import RESTART_DELAY_S
from procguard.agent.replicas import core, link
from procguard.agent.replicas.layout import place_groups
from procguard.agent.replicas.reporter import Reporter
from procguard.agent.replicas.supervisor import AGENT_EXIT_GRACE_S, LINGER_S
from procguard.client.departure import read_departure
from procguard.exit_codes import LOST_PEERS
from sim.jobs.agent import SHUTDOWN_TIMEOUT_S, Agent
from sim.jobs.system import File, Queue, Socket
from sim.lighthouse import Disk
from sim.network import Path
from sim.tasks import OsProcess, Task

if TYPE_CHECKING:
    from sim.jobs.cluster import Cluster

POLL_INTERVAL_S = 0.5
"""The polling interval. It is longer than the real launcher's, to speed up the simulation."""


class Launcher:
    """One launcher process, from its start to its exit."""

    def __init__(self, cluster: Cluster, node_rank: int, path: Path, launch_id: str) -> None:
        plan = cluster.plan
        self.cluster, self.node_rank, self.path, self.launch_id = cluster, node_rank, path, launch_id
        self.name = f"launcher{node_rank}#{cluster.world.numbers()}"
        self.hosts_lighthouse = plan.is_embedded and node_rank == 0
        self.os_process, self.inbox = OsProcess(cluster.clock), Queue()
        self.started_at = cluster.clock.now
        self.was_signaled = False
        self.agents: dict[str, Agent] = {}
        found = place_groups(plan.replicas, plan.nodes, node_rank, (), plan.workers)
        self._placements = {str(placement.replica): placement for placement in found}
        self._directory: dict[str, bytes] = {}
        if self.hosts_lighthouse:
            cluster.lighthouse.start(Disk.NONE)
        self._socket = Socket(cluster.network, path)
        self._task = Task(self.os_process, self._run, cluster.invariants.bug)

    @property
    def is_alive(self) -> bool:
        return not self.os_process.dead

    def file(self, name: str) -> File:
        return File(self._directory, name)

    def receive_signal(self, number: int) -> None:
        self.was_signaled = True
        self.inbox.put(number)

    def restart_lighthouse(self) -> None:
        self.cluster.clock.after(RESTART_DELAY_S, self.os_process.do, self.cluster.lighthouse.start)

    def die(self, *, vanished: bool = False) -> None:
        """Exit, and kill the launcher's agents and its embedded lighthouse."""
        if not self.is_alive:
            return
        self.os_process.die()
        self._socket.close()
        for agent in self.agents.values():
            agent.die(vanished=vanished)
        if self.hosts_lighthouse:
            self.cluster.kill_lighthouse()

    def _run(self) -> None:
        code = self._supervise()
        if self.hosts_lighthouse and self.cluster.plan.nodes > 1:
            self._task.sleep(LINGER_S)
        self.cluster.invariants.launcher_exits(self, code)
        self.cluster.clock.after(0.0, self.die)

    def _supervise(self) -> int:
        plan, clock = self.cluster.plan, self.cluster.clock
        settings = core.Settings(
            "train",
            self.launch_id,
            plan.replicas,
            list(self._placements),
            plan.nodes,
            self.node_rank,
            has_per_node_launch_id=plan.nodes > 1 and not plan.shares_launch_id,
            hosts_lighthouse=self.hosts_lighthouse,
            stop_timeout_s=SHUTDOWN_TIMEOUT_S + AGENT_EXIT_GRACE_S,
            quorum_timeout_s=plan.quorum_timeout_s,
        )
        supervision, reporter = core.Supervision(settings, clock.now), Reporter(self._socket)
        while True:
            for name in self._placements:
                supervision.observe(name, self._status(name))
            received = self._socket.received
            reporter.exchange(supervision)
            if self._socket.received > received and supervision._status is not None:
                self.cluster.invariants.launcher_answered(self, supervision._status.epoch)
            for effect in supervision.step(clock.now):
                if isinstance(effect, core.Exit):
                    return effect.code
                self._perform(effect)
            self._directory.pop(link.FINISHED_MARKER, None)
            if supervision.forbids_restarts:
                self._directory[link.FINISHED_MARKER] = b""
            if not supervision.has_started and clock.now - self.started_at > plan.quorum_timeout_s:
                return LOST_PEERS
            self._take(supervision, self.inbox.get(POLL_INTERVAL_S))

    def _link(self, name: str) -> link.SupervisorLink:
        return link.SupervisorLink(cast("Any", self.file(f"{name}.json")))

    def _status(self, name: str) -> core.AgentStatus:
        departure = read_departure(cast("Any", self.file(f"{name}.departure")))
        return core.AgentStatus(*self._link(name).read(), departure)

    def _take(self, supervision: core.Supervision, event: tuple[str, int] | int | None) -> None:
        if isinstance(event, int):
            supervision.signaled(event)
            for agent in self.agents.values():
                agent.receive_signal(event)
        elif event is not None:
            name, code = event
            self.cluster.invariants.agent_exits(self.agents[name], code)
            supervision.observe(name, self._status(name))
            supervision.agent_exited(name, code, f"exit code {code}")

    def _perform(self, effect: core.StartAgent | core.StopAgent | core.Log) -> None:
        if isinstance(effect, core.Log):
            self.cluster.invariants.launcher_logged(self, effect.text)
        elif isinstance(effect, core.StartAgent):
            self._link(effect.group).clear()
            self.agents[effect.group] = Agent(self, self._placements[effect.group])
        elif effect.force:
            self.cluster.clock.after(0.0, self.agents[effect.group].die)
        else:
            self.agents[effect.group].receive_signal(signal.SIGHUP)
