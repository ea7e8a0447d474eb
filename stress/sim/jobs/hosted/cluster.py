"""Runs a job whose lighthouse can move, and injects the faults that make it move."""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from random import Random
from typing import cast

from procguard.lighthouse.events import Effect, Event, Log
from stress.sim.fleet import Result
from stress.sim.jobs.cluster import Cluster
from stress.sim.jobs.hosted.copies import CopyLauncher
from stress.sim.jobs.hosted.invariants import HostedInvariants
from stress.sim.jobs.hosted.launcher import HostedLauncher
from stress.sim.jobs.hosted.site import Site
from stress.sim.jobs.launcher import Launcher
from stress.sim.jobs.plan import SHRINK_KINDS, STORAGE_KINDS, Fault, HostKind, JobPlan, Kind
from stress.sim.lighthouse import Lighthouse, WatchedCore

_AS_GENERAL_KIND = {
    HostKind.LOSE: Kind.KILL_NODE,
    HostKind.REPLACE: Kind.KILL_NODE,
    HostKind.RESTART: Kind.KILL_LAUNCHER,
}


class HostedCluster(Cluster):
    """Several lighthouses can run at once. ``lighthouse`` is the one that the job should be using."""

    invariants_class = HostedInvariants
    invariants: HostedInvariants

    def __init__(self, plan: JobPlan, trace: Callable[[str], None] | None = None) -> None:
        super().__init__(plan, trace)
        nodes = plan.nodes + plan.spares + sum(each.kind is HostKind.COPY for each in plan.faults)
        self.site = Site(nodes, self.clock, self.network.random, self._path)
        self._copies: list[CopyLauncher] = []

    def run(self) -> Result:
        result = super().run()
        for each in self._copies:
            each.os_process.die()
        return result

    def _start_lighthouse(self, owner: HostedLauncher, after_epoch: int) -> None:
        host, settings = owner.host, owner.settings
        network, watch = self.site.networks[host.node], partial(self._watch, owner)
        lighthouse = Lighthouse(host.clock, network, self.plan.settings, 1, watch, self._turned)
        owner.lighthouse = lighthouse
        lighthouse.clock_is_back_ms = host.clock_is_back_ms
        lighthouse.embed(settings.token, settings.launch, after_epoch)
        self.line(f"{owner.name}: starts a lighthouse after epoch {after_epoch}")
        if after_epoch or not self.lighthouse.is_serving:
            self.switch_to(lighthouse)
        lighthouse.start()
        self.invariants.lighthouse_starts(owner, after_epoch)

    def _new_launcher(self, node: int, launch_id: str) -> Launcher:
        return HostedLauncher(self, node, self._path(), launch_id, self.site, self._start_lighthouse)

    def _watch(
        self, owner: HostedLauncher, core: WatchedCore, event: Event, effects: tuple[Effect, ...], now: float
    ) -> None:
        if effects:
            self.invariants.lighthouse_acts(owner, core, event, effects)
        if core is self.lighthouse.core and not core.node_list.is_retired:
            self._stepped(core, event, effects, now)
            return
        for effect in effects:
            if isinstance(effect, Log):
                self.line(f"lighthouse of {owner.name}: {effect.text}")

    # --- faults

    def _apply(self, fault: Fault, launchers: Sequence[Launcher], random: Random) -> None:
        kind = fault.kind
        if kind in SHRINK_KINDS:
            self._shrink(fault, cast("Sequence[HostedLauncher]", launchers), random)
            return
        if kind is HostKind.COPY:
            node = len(self._paths) + len(self._copies)
            self._copies.append(CopyLauncher(cast("HostedLauncher", launchers[0]), node, self._path()))
            return
        self.invariants.fault_begins(fault)
        if isinstance(kind, Kind):
            super()._apply(fault, launchers, random)
            return
        holder = self._holder(launchers) or random.choice(launchers)
        if kind in _AS_GENERAL_KIND:
            length_s = inf if kind is HostKind.LOSE else fault.length_s
            self._kill(fault._replace(kind=_AS_GENERAL_KIND[kind], length_s=length_s), [holder])
        elif kind in (HostKind.PREEMPT, HostKind.PREEMPT_OTHER):
            others = [each for each in launchers if each.agents and each is not holder]
            victim = holder if kind is HostKind.PREEMPT else random.choice(others or [holder])
            self.invariants.terminated_by_fault(self._processes([victim]))
            victim.receive_signal(signal.SIGTERM)
        elif kind is HostKind.FREEZE:
            self._pause(fault._replace(kind=Kind.PAUSE_NODE), self._processes([holder]), by_signal=False)
        elif kind is HostKind.FREEZE_LAUNCHER:
            self._pause(fault, [holder], by_signal=True)
        elif kind is HostKind.FULL_STORAGE:
            self._disturb_storage(kind, launchers, fault.length_s)
        elif kind in STORAGE_KINDS:
            victims = random.choice([[holder], [holder], [random.choice(launchers)], launchers])
            self._disturb_storage(kind, victims, fault.length_s)
        else:
            directions = [random.choice([1, -1])] if kind is HostKind.CUT_ONE_WAY else [1, -1]
            self._isolate(holder, directions, fault.length_s)
            if kind is HostKind.CUT_WITH_STORAGE or (kind is HostKind.CUT_ONE_WAY and random.random() < 0.5):
                how = random.choice([HostKind.HUNG_STORAGE, HostKind.HUNG_STORAGE, HostKind.BROKEN_STORAGE])
                self._disturb_storage(how, [holder], fault.length_s)

    def _shrink(self, fault: Fault, launchers: Sequence[HostedLauncher], random: Random) -> None:
        """Lose a node of a replica that has all its nodes, or else a spare."""
        span = self.plan.nodes // self.plan.replicas
        ranked = [each for each in launchers if each.has_rank]
        sizes = Counter(each.node_rank // span for each in ranked)
        victims = [each for each in ranked if sizes[each.node_rank // span] >= span]
        if victims := victims or [each for each in launchers if not each.has_rank]:
            self.invariants.fault_begins(fault._replace(kind=HostKind.LOSE))
            kind = Kind.KILL_NODE if fault.kind is HostKind.SHRINK else Kind.KILL_LAUNCHER
            self._kill(fault._replace(kind=kind, length_s=inf), [random.choice(victims)])

    def _holder(self, launchers: Sequence[Launcher]) -> Launcher | None:
        return next((each for each in launchers if each.lighthouse is self.lighthouse), None)

    def _power_off(self, launcher: Launcher) -> None:
        super()._power_off(launcher)
        self.site.power_off(launcher.node)

    def _disconnect(self, fault: Fault, node: Launcher) -> None:
        victim = node if fault.kind is Kind.PARTITION else self._holder(self._live_launchers()) or node
        if fault.kind is Kind.RESET_CONNECTIONS:
            for socket in self.site.networks[victim.node].sockets:
                if socket.connection is not None:
                    socket.connection.cut(0.001, 0.001)
        self._isolate(victim, [1, -1], fault.length_s)

    def _isolate(self, victim: Launcher, directions: Sequence[int], length_s: float) -> None:
        """Drop the packets from (1) or to (-1) a node."""
        self.line(f"  of {victim.name}, in directions {directions}")
        others = [node for node in range(len(self._paths)) if node != victim.node]
        links = [
            (victim.node, node) if each > 0 else (node, victim.node) for node in others for each in directions
        ]
        is_holder = victim.lighthouse is self.lighthouse
        self.invariants.disconnects(
            self._live_launchers() if is_holder else [victim], length_s, is_outage=False
        )
        self.site.cut(links, length_s)

    def _disturb_storage(self, kind: HostKind, victims: Sequence[Launcher], length_s: float) -> None:
        self.line(f"  {kind.value} for {', '.join(each.name for each in victims)}")
        until = self.clock.now + length_s
        for victim in victims:
            mount = self.site.hosts[victim.node].mount
            if kind is HostKind.SLOW_STORAGE:
                mount.slow_until = max(mount.slow_until, until)
            elif kind is HostKind.HUNG_STORAGE:
                mount.hung_until = max(mount.hung_until, until)
            elif kind is HostKind.FULL_STORAGE:
                mount.full_until = max(mount.full_until, until)
            else:
                mount.broken_until = max(mount.broken_until, until)
