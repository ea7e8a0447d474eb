"""Runs one job on its nodes, and injects its faults."""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import Callable, Sequence
from math import inf
from random import Random
from typing import cast

from procguard.lighthouse.events import Effect, Event, Log, MessageReceived
from procguard.wire.messages import Leave, StopScope
from stress.sim.clock import VirtualClock
from stress.sim.collective import Fabric
from stress.sim.fleet import Result
from stress.sim.groups import GroupNetworks
from stress.sim.invariants import OWN_ERRORS, Findings
from stress.sim.jobs.agent import Agent
from stress.sim.jobs.invariants import JobInvariants
from stress.sim.jobs.launcher import Launcher, Process
from stress.sim.jobs.plan import QUORUM_TIMEOUT_S, Fault, JobPlan, Kind
from stress.sim.jobs.rank import Rank
from stress.sim.jobs.stage import Checkpoint
from stress.sim.lighthouse import Lighthouse, WatchedCore
from stress.sim.listening import numbering
from stress.sim.member import Checker, World
from stress.sim.network import Network, Path
from stress.sim.tasks import OsProcess

EXIT_S = 8 * QUORUM_TIMEOUT_S
"""The deadline for launchers to exit after the last fault. Without a lighthouse, each restart times out."""


class Cluster:
    """The nodes, their network, their shared file system and the lighthouse."""

    invariants_class = JobInvariants

    def __init__(self, plan: JobPlan, trace: Callable[[str], None] | None = None) -> None:
        self.plan, self.clock, self.random = plan, VirtualClock(), Random(f"cluster {plan.seed}")
        self.findings = Findings(self.clock, trace)
        self.line = self.findings.line
        self.launchers: list[Launcher] = []
        """All launchers that were started, including those that have exited."""
        self.invariants = self.invariants_class(self, self.launchers)
        self.network = Network(self.clock, Random(f"network {plan.seed}"))
        fabrics = [Fabric(self.clock, self.random) for _ in range(plan.ranks)]
        group_networks = GroupNetworks(self.clock, self.random, self._path)
        self.world = World(
            self.clock, self.network, fabrics, group_networks, numbering(), cast("Checker", self.invariants)
        )
        self.lighthouse = Lighthouse(self.clock, self.network, plan.settings, 1, self._stepped, self._turned)
        self.checkpoint: Checkpoint | None = None
        self._paths = [self._path() for _ in range(plan.nodes + plan.spares)]
        self._faults = list(plan.faults)
        self._launches = self._pending_starts = 0
        self._pauses: Counter[OsProcess | Lighthouse] = Counter()
        """The number of active pauses per process."""
        self._quiet_at = 0.0

    def run(self) -> Result:
        """Run until all launchers have exited, or until the first violation."""
        self.line(str(self.plan))
        try:
            if not self.plan.is_embedded:
                self.lighthouse.start()
            self._launch()
            if self.plan.launches_again and not self.findings.violations:
                self._faults, self.checkpoint = [], None
                self.clock.run_until(max(self._quiet_at, self.clock.now + self.random.choice([0.1, 20.0])))
                self.invariants.begin_launch(must_finish=True)
                self._launch()
        except Exception as error:  # noqa: BLE001  # any exception is a bug, reported with its seed
            self.invariants.bug(error)
        findings, clock, ranks = self.findings, self.clock, self.plan.replicas * self.plan.ranks
        result = Result(
            self.plan.seed, list(findings.violations), findings.digest(), ranks, clock.events, clock.now,
            self.invariants.commit_count, 0,
        )  # fmt: skip
        findings.mute()
        for launcher in self.launchers:
            launcher.die(vanished=True)
        return result

    def reached(self, step: int) -> None:
        """Schedule the faults that wait for this step."""
        for fault in [each for each in self._faults if each.step <= step]:
            self._faults.remove(fault)
            self.clock.after(fault.delay_s, self._inject, fault, self._launches)

    def kill_lighthouse(self, lighthouse: Lighthouse) -> None:
        if lighthouse is self.lighthouse:
            self.line("the lighthouse exits")
            self.invariants.lighthouse_exits()
        lighthouse.kill()

    def switch_to(self, lighthouse: Lighthouse) -> None:
        if lighthouse is not self.lighthouse:
            self.lighthouse = lighthouse
            self.invariants.lighthouse_exits()

    def _launch(self) -> None:
        self._launches += 1
        for node in range(len(self._paths)):
            self._start_later(self.random.choice([0.1, 0.1, 2.0]) * self.random.random(), node)
        self.reached(0)
        began_at = self.clock.now
        while (self._pending_starts or self._live_launchers()) and not self.findings.violations:
            if self.clock.now > max(began_at, self._quiet_at) + EXIT_S:
                self.invariants.launchers_hang(self._live_launchers())
            self.clock.run_until(self.clock.now + 0.5)

    def _start_later(self, delay_s: float, node: int, *, is_restart: bool = False) -> None:
        self._pending_starts += 1
        self.clock.after(delay_s, self._start, node, is_restart)

    def _start(self, node: int, is_restart: bool) -> None:
        self._pending_starts -= 1
        if is_restart and self.plan.nodes == 1:  # running the only launcher again is a new launch
            self._launches += 1
            self.invariants.begin_launch(must_finish=False)
        elif is_restart and not any(not each.was_signaled for each in self._live_launchers()):
            return  # the scheduler does not replace a node of a job that has ended
        if self._paths[node].vanished:
            self._paths[node] = self._path()
        launch_id = f"launch{self._launches if self.plan.shares_launch_id else -self.world.numbers()}"
        self.launchers.append(self._new_launcher(node, launch_id))
        self.line(f"{self.launchers[-1].name}: starts {launch_id}")

    def _new_launcher(self, node: int, launch_id: str) -> Launcher:
        return Launcher(self, node, self._paths[node], launch_id)

    def _path(self) -> Path:
        return Path(0.0005, 0.002, 0.0, self.network.random)

    def _stepped(self, core: WatchedCore, event: Event, effects: tuple[Effect, ...], now: float) -> None:
        if isinstance(event, MessageReceived) and isinstance(event.message, Leave):
            self.invariants.leave_received(event.message.token)
        for effect in effects:
            if isinstance(effect, Log):
                self.line(f"lighthouse: {effect.text}")

    def _turned(self, core: WatchedCore) -> None:
        if core.counters[OWN_ERRORS]:
            self.findings.report("no-bug", "the lighthouse has raised an error")

    # --- processes

    def _live_launchers(self) -> list[Launcher]:
        return [each for each in self.launchers if each.is_alive]

    def _processes(self, launchers: Sequence[Launcher]) -> list[Process]:
        agents = [agent for each in launchers for agent in each.agents.values() if agent.is_alive]
        return [*launchers, *agents, *[rank for each in agents for rank in each.workers if rank.is_alive]]

    # --- faults

    def _inject(self, fault: Fault, launch: int) -> None:
        launchers = self._live_launchers()
        if not launchers or launch != self._launches:
            return
        self.line(f"FAULT {fault}")
        self._quiet_at = max(self._quiet_at, self.clock.now + (fault.length_s if fault.length_s < inf else 0))
        self._apply(fault, launchers, Random(fault.target))

    def _apply(self, fault: Fault, launchers: Sequence[Launcher], random: Random) -> None:
        kind = fault.kind
        assert isinstance(kind, Kind)
        everything = self._processes(launchers)
        ranks = [each for each in everything if isinstance(each, Rank)]
        node, rank = random.choice(launchers), random.sample(ranks, min(1, len(ranks)))
        victims: dict[Kind, Sequence[Process]] = {
            Kind.KILL_RANK: rank,
            Kind.KILL_ALL_RANKS: ranks,
            Kind.KILL_AGENT: [cast("Agent", each.agent) for each in rank],
            Kind.KILL_LAUNCHER: [node],
            Kind.KILL_NODE: [node],
            Kind.PAUSE_SOME: random.sample(everything, random.randint(1, len(everything))),
            Kind.PAUSE_REPLICA: [each for each in ranks if each.name == rank[0].name],
            Kind.PAUSE_ALL_RANKS: ranks,
            Kind.PAUSE_NODE: self._processes([node]),
            Kind.PAUSE_ALL_NODES: everything,
            Kind.PAUSE_EVERYTHING: everything,
            Kind.PAUSE_LIGHTHOUSE: [],
        }
        if kind is Kind.KILL_LIGHTHOUSE:
            self._restart_lighthouse(fault.length_s)
        elif kind.name.startswith("KILL"):
            self._kill(fault, victims[kind])
        elif kind in victims:
            self._pause(fault, victims[kind], by_signal=random.random() < 0.5)
        elif kind in (Kind.HOLD_CONNECTIONS, Kind.RESET_CONNECTIONS, Kind.PARTITION):
            self._disconnect(fault, node)
        elif kind is Kind.SIGNAL:
            self._faults.clear()
            for launcher in launchers:
                self.invariants.terminated_by_fault(self._processes([launcher]))
                launcher.receive_signal(signal.SIGTERM)
        elif rank and not self._pauses[self.lighthouse]:
            self.invariants.drains(rank[0], whole_job=kind is Kind.STOP_JOB)
            self.lighthouse.drain(rank[0], StopScope.JOB if kind is Kind.STOP_JOB else StopScope.GROUP)

    def _kill(self, fault: Fault, victims: Sequence[Process]) -> None:
        for victim in victims:
            self.line(f"  kills {victim.label if isinstance(victim, Rank) else victim.name}")
            if isinstance(victim, Launcher):
                self.invariants.terminated_by_fault(self._processes([victim]))
                is_replaced = fault.length_s < inf and not self.invariants.has_delivered(victim)
                if fault.kind is Kind.KILL_NODE:
                    self._power_off(victim)
                victim.die(vanished=victim.path.vanished)
                if is_replaced:
                    self._start_later(fault.length_s, victim.node, is_restart=True)
            else:
                self.invariants.terminated_by_fault(victim.workers if isinstance(victim, Agent) else [victim])
                victim.die()

    def _power_off(self, launcher: Launcher) -> None:
        launcher.path.vanished = True

    def _restart_lighthouse(self, down_s: float) -> None:
        if not self.lighthouse.is_up or self._pauses[self.lighthouse]:
            return
        self.kill_lighthouse(self.lighthouse)
        if not self.plan.is_embedded:
            self.invariants.disconnects(self._live_launchers(), down_s, is_outage=True)
            self.clock.after(down_s, self.lighthouse.start)
        for launcher in self._live_launchers():
            if launcher.lighthouse is self.lighthouse:
                launcher.restart_lighthouse()

    def _pause(self, fault: Fault, victims: Sequence[Process], *, by_signal: bool) -> None:
        """Pause processes. SIGSTOP leaves their listeners running, but freezing a node does not."""
        is_node = fault.kind in (Kind.PAUSE_NODE, Kind.PAUSE_ALL_NODES, Kind.PAUSE_EVERYTHING)
        by_signal = by_signal and not is_node
        os_processes: list[OsProcess | Lighthouse] = [
            each.lighthouse for each in victims if is_node and isinstance(each, Launcher) and each.lighthouse
        ]
        if fault.kind in (Kind.PAUSE_LIGHTHOUSE, Kind.PAUSE_EVERYTHING):
            os_processes = list(dict.fromkeys([*os_processes, self.lighthouse]))
        if self.lighthouse in os_processes:
            self.invariants.disconnects(self._live_launchers(), fault.length_s, is_outage=True)
        for victim in victims:
            os_processes.append(victim.os_process)
            if not isinstance(victim, Launcher):
                victim.is_stopped = victim.is_stopped or by_signal
                is_rank = isinstance(victim, Rank)
                listeners = victim.listeners if is_rank else [each.listener for each in victim.memberships]  # type: ignore[union-attr]
                os_processes += [] if by_signal else [each.os_process for each in listeners]
        names = [each.label if isinstance(each, Rank) else each.name for each in victims]
        self.line(f"  {'stops' if by_signal else 'freezes'} {', '.join(names)}")
        self.invariants.pauses(victims, fault.length_s)
        self._pauses.update(os_processes)
        for os_process in os_processes:
            os_process.pause() if isinstance(os_process, Lighthouse) else os_process.stop()
        self.clock.after(fault.length_s, self._resume, victims, os_processes)

    def _resume(self, victims: Sequence[Process], os_processes: list[OsProcess | Lighthouse]) -> None:
        self.line("a pause ends")
        self._pauses.subtract(os_processes)
        for victim in victims:
            if not isinstance(victim, Launcher) and not self._pauses[victim.os_process]:
                victim.is_stopped = False
        for os_process in self.random.sample(os_processes, len(os_processes)):
            if not self._pauses[os_process]:
                os_process.resume(0.0) if isinstance(os_process, Lighthouse) else os_process.resume()

    def _disconnect(self, fault: Fault, node: Launcher) -> None:
        """Cut nodes off from the lighthouse. An embedded lighthouse stays reachable from its own node."""
        is_outage = fault.kind is not Kind.PARTITION or node.lighthouse is not None
        node_ranks = range(self.plan.is_embedded, self.plan.nodes) if is_outage else [node.node_rank]
        paths = [self._paths[node_rank] for node_rank in node_ranks]
        self.line(f"  of nodes {list(node_ranks)}")
        launchers = [each for each in self._live_launchers() if each.node_rank in node_ranks]
        self.invariants.disconnects(launchers, fault.length_s, is_outage=len(paths) == self.plan.nodes)
        if fault.kind is Kind.RESET_CONNECTIONS:
            for socket in self.network.sockets:
                if socket.path in paths and socket.connection is not None:
                    socket.connection.cut(0.001, 0.001)
        self._block(paths, 1)
        self.clock.after(fault.length_s, self._block, paths, -1)

    def _block(self, paths: list[Path], change: int) -> None:
        for path in paths:
            path.blocked = [count + change for count in path.blocked]
