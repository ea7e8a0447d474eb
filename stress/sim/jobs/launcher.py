"""One node's ``procguard-run --replicas``: the real ``NodeMachine`` and ``Reporter`` in a simulated loop."""

from __future__ import annotations

import signal
from typing import Any, cast

from procguard.agent.discovery.embedded_lighthouse import RESTART_DELAY_S
from procguard.agent.discovery.hosting_thread import LINGER_S
from procguard.agent.link import Progress
from procguard.agent.node import machine
from procguard.agent.node.loop import Reporter
from procguard.agent.plan import GroupPlacement, JobPlan
from procguard.client.departure import read_departure
from procguard.exit_codes import LOST_PEERS, SIGNAL_BASE
from procguard.report.console.events import Log
from stress.sim.jobs.agent import SHUTDOWN_TIMEOUT_S, Agent
from stress.sim.jobs.plan import Start
from stress.sim.jobs.rank import Rank
from stress.sim.jobs.stage import Node, Stage
from stress.sim.jobs.system import Socket
from stress.sim.lighthouse import Disk, Lighthouse
from stress.sim.network import Path
from stress.sim.tasks import Task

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

    def _keeps_rank(self, node_machine: machine.NodeMachine) -> bool:
        return True

    def _supervise(self) -> int | None:
        """Return the exit code, or None if another node has taken this node's rank."""
        plan, clock = self.cluster.plan, self.cluster.clock
        job = self.job = JobPlan(
            plan.nodes,
            plan.nodes,
            plan.workers,
            run_id="train",
            node_rank=self.node_rank,
            shutdown_timeout=SHUTDOWN_TIMEOUT_S,
            resets_restarts=True,
            replicas=plan.replicas,
            given_launch_id=self.launch_id if plan.shares_launch_id else "",
            launch_id=self.launch_id,
            is_rank_assigned=plan.start is Start.DIRECTORY,
            quorum_timeout_s=plan.quorum_timeout_s,
        )
        self._placements, began_at = {str(each.replica): each for each in job.placements}, clock.now
        socket = self._socket = Socket(self.cluster.network, self.path)
        node_machine, reporter = machine.NodeMachine(job, list(self._placements), clock.now), Reporter(socket)
        node_machine.hosts_lighthouse = self.lighthouse is not None
        while self._keeps_rank(node_machine):
            for name in self._placements:
                node_machine.observe(name, self._status(name))
            received = socket.received
            reporter.exchange(node_machine)
            if socket.received > received and node_machine._status is not None:
                self.cluster.invariants.launcher_answered(self, node_machine._status.epoch)
            for effect in node_machine.step(clock.now):
                if isinstance(effect, machine.Exit):
                    return effect.code
                self._perform(effect)
            for agent in self.agents.values():
                agent.link.has_job_ended = node_machine.forbids_restarts
            if not node_machine.has_started and clock.now - began_at > plan.quorum_timeout_s:
                return LOST_PEERS
            self._take(node_machine, self.inbox.get(POLL_INTERVAL_S))
        return None

    def _status(self, name: str) -> machine.AgentStatus:
        departure = read_departure(cast("Any", self.file(f"{name}.departure")))
        progress = self.agents[name].link.progress if name in self.agents else Progress()
        return machine.AgentStatus(*progress, departure)

    def _take(self, node_machine: machine.NodeMachine, event: tuple[str, int] | int | None) -> None:
        if isinstance(event, int):
            node_machine.signaled(event)
            for agent in self.agents.values():
                agent.receive_signal(event)
        elif event is not None:
            name, code = event
            self.cluster.invariants.agent_exits(self.agents[name], code)
            node_machine.observe(name, self._status(name))
            node_machine.agent_exited(name, code if code >= 0 else SIGNAL_BASE - code, f"exit code {code}")

    def _perform(self, effect: machine.StartAgent | machine.StopAgent | Log) -> None:
        if isinstance(effect, Log):
            self.cluster.invariants.launcher_logged(self, effect.text)
        elif isinstance(effect, machine.StartAgent):
            self.agents[effect.group] = Agent(self, self.job, self._placements[effect.group])
        elif effect.force:
            self.cluster.clock.after(0.0, self.agents[effect.group].die)
        else:
            self.agents[effect.group].receive_signal(signal.SIGHUP)


Process = Launcher | Agent | Rank
