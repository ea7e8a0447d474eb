"""One node's ``procguard-run --replicas``: the real ``Supervision`` and ``Reporter`` in a simulated loop."""

from __future__ import annotations

import signal
from typing import Any, cast

from procguard.agent.embedded_lighthouse import RESTART_DELAY_S
from procguard.agent.link import Progress
from procguard.agent.replicas import core
from procguard.agent.replicas.layout import GroupPlacement, place_groups
from procguard.agent.replicas.reporter import Reporter
from procguard.agent.replicas.supervisor import AGENT_EXIT_GRACE_S, LINGER_S
from procguard.client.departure import read_departure
from procguard.exit_codes import LOST_PEERS
from sim.jobs.agent import SHUTDOWN_TIMEOUT_S, Agent
from sim.jobs.rank import Rank
from sim.jobs.stage import Node, Stage
from sim.jobs.system import Socket
from sim.lighthouse import Disk, Lighthouse
from sim.network import Path
from sim.tasks import Task

POLL_INTERVAL_S = 0.5
"""The polling interval. It is longer than the real launcher's, to speed up the simulation."""


class Launcher(Node):
    """One launcher process, from its start to its exit."""

    def __init__(self, cluster: Stage, node: int, path: Path, launch_id: str) -> None:
        super().__init__(cluster, node, path, launch_id)
        self.was_signaled = False
        self.agents: dict[str, Agent] = {}
        self.lighthouse: Lighthouse | None = None
        """The lighthouse that is a child of this process."""
        self._placements: dict[str, GroupPlacement] = {}
        self._socket: Socket | None = None
        if cluster.plan.is_embedded and node == 0 and cluster.plan.start is None:
            self.lighthouse = cluster.lighthouse
            self.lighthouse.start(Disk.NONE)
        self._task = Task(self.os_process, self._run, cluster.invariants.bug)

    def receive_signal(self, number: int) -> None:
        self.was_signaled = True
        self.inbox.put(number)

    def restart_lighthouse(self) -> None:
        def restart() -> None:
            if self.lighthouse is not None:
                self.lighthouse.start()

        self.cluster.clock.after(RESTART_DELAY_S, self.os_process.do, restart)

    def die(self, *, vanished: bool = False) -> None:
        """Exit, and kill the launcher's agents and its embedded lighthouse."""
        if not self.is_alive:
            return
        self.os_process.die()
        if self._socket is not None:
            self._socket.close()
        for agent in self.agents.values():
            agent.die(vanished=vanished)
        if self.lighthouse is not None:
            self.cluster.kill_lighthouse(self.lighthouse)

    def _run(self) -> None:
        code = self._supervise()
        assert code is not None
        if self.lighthouse is not None and self.cluster.plan.nodes > 1:
            self._task.sleep(LINGER_S)
        self.cluster.invariants.launcher_exits(self, code)
        self.cluster.clock.after(0.0, self.die)

    def _keeps_rank(self, supervision: core.Supervision) -> bool:
        return True

    def _supervise(self) -> int | None:
        """Return the exit code, or None if another node has taken this node's rank."""
        plan, clock = self.cluster.plan, self.cluster.clock
        found = place_groups(plan.replicas, plan.nodes, self.node_rank, (), plan.workers)
        self._placements, began_at = {str(placement.replica): placement for placement in found}, clock.now
        socket = self._socket = Socket(self.cluster.network, self.path)
        settings = core.Settings(
            "train",
            self.launch_id,
            plan.replicas,
            list(self._placements),
            plan.nodes,
            self.node_rank,
            has_per_node_launch_id=plan.nodes > 1 and not plan.shares_launch_id,
            hosts_lighthouse=self.lighthouse is not None,
            stop_timeout_s=SHUTDOWN_TIMEOUT_S + AGENT_EXIT_GRACE_S,
            quorum_timeout_s=plan.quorum_timeout_s,
        )
        supervision, reporter = core.Supervision(settings, clock.now), Reporter(socket)
        while self._keeps_rank(supervision):
            for name in self._placements:
                supervision.observe(name, self._status(name))
            received = socket.received
            reporter.exchange(supervision)
            if socket.received > received and supervision._status is not None:
                self.cluster.invariants.launcher_answered(self, supervision._status.epoch)
            for effect in supervision.step(clock.now):
                if isinstance(effect, core.Exit):
                    return effect.code
                self._perform(effect)
            for agent in self.agents.values():
                agent.link.has_job_ended = supervision.forbids_restarts
            if not supervision.has_started and clock.now - began_at > plan.quorum_timeout_s:
                return LOST_PEERS
            self._take(supervision, self.inbox.get(POLL_INTERVAL_S))
        return None

    def _status(self, name: str) -> core.AgentStatus:
        departure = read_departure(cast("Any", self.file(f"{name}.departure")))
        progress = self.agents[name].link.progress if name in self.agents else Progress()
        return core.AgentStatus(*progress, departure)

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
            self.agents[effect.group] = Agent(self, self._placements[effect.group])
        elif effect.force:
            self.cluster.clock.after(0.0, self.agents[effect.group].die)
        else:
            self.agents[effect.group].receive_signal(signal.SIGHUP)


Process = Launcher | Agent | Rank
