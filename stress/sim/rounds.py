"""``python -m stress.sim.rounds``: run the rendezvous of elastic agents through faults in virtual time.

The lighthouse and each agent's session, requests and listener are real. ``nodes`` describes what is
simulated. Invariants are checked at each step and again well after the last fault, when all live nodes except
spares must work in the same round.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from random import Random

import click

from procguard.lighthouse.events import Effect, Event, SendMessage
from procguard.lighthouse.rendezvous.formation import WORKER_STOP_TIMEOUT_S
from procguard.wire.messages import Settings
from procguard.wire.rendezvous_messages import NodeOffer, RoundAssignment, RoundFormed, RoundId, RunLimits
from procguard.wire.snapshot_messages import MemberState
from stress.sim.clock import VirtualClock
from stress.sim.invariants import OWN_ERRORS, Findings, Violation
from stress.sim.lighthouse import Disk, Lighthouse, WatchedCore
from stress.sim.listening import numbering
from stress.sim.network import Network, Path
from stress.sim.nodes import JOB, NodeState, SimNode

SETTINGS = Settings(0.1, 1.0, 5.0, 0.3, 2.0)
NODES_MAX = 8
FAULTS_MIN, FAULTS_MAX = 3, 12
ANY = (
    *("kill", "kill", "vanish", "stop", "cut", "partition", "start_node"),
    *("start_node", "fail", "fail", "restart_lighthouse"),
)
LAST_FAULT_S = 15.0
LAST_CALL_S = 2.0
KEEP_ALIVE_S = 15.0
SETTLE_S = WORKER_STOP_TIMEOUT_S + 15.0
"""The time after the last fault by which every wait for a missing node has timed out."""


class Rounds:
    """One simulated elastic run and its faults."""

    def __init__(
        self, seed: int, trace: Callable[[str], None] | None = None, faults: tuple[str, ...] = ()
    ) -> None:
        """Create a run. ``faults`` restricts the kinds of faults, which default to ``ANY``."""
        self._faults = [getattr(self, kind) for kind in faults or ANY]
        self.random = Random(f"rounds {seed}")
        self.clock = VirtualClock()
        self.findings = Findings(self.clock, trace)
        self.network = Network(self.clock, Random(f"network {seed}"))
        self.lighthouse = Lighthouse(self.clock, self.network, SETTINGS, 1, self.stepped, self.turned)
        least = self.random.randint(1, 3)
        self.limits = RunLimits(least, self.random.randint(least, 5), LAST_CALL_S, None)
        self.keep_alive_s = 0.0 if seed % 2 else KEEP_ALIVE_S
        """If it is nonzero, no stall or partition in these schedules may evict a node of a running round."""
        self.nodes: dict[str, SimNode] = {}
        self._numbers = numbering()
        self._formed: dict[RoundId, RoundAssignment] = {}
        self._faulty: set[str] = set()
        """The nodes that may legitimately be reported as lost."""

    def run(self) -> list[Violation]:
        """Run the schedule and return its violations."""
        level = logging.root.manager.disable
        logging.disable(logging.CRITICAL)
        try:
            self._run()
        finally:
            logging.disable(level)
        return self.findings.violations

    def _run(self) -> None:
        self.lighthouse.start()
        for _ in range(self.random.randint(1, NODES_MAX)):
            self.clock.after(self.random.uniform(0.0, 3.0), self.start_node)
        for _ in range(self.random.randint(FAULTS_MIN, FAULTS_MAX)):
            self.clock.after(self.random.uniform(1.0, LAST_FAULT_S), self.random.choice(self._faults))
        self.clock.run_until(LAST_FAULT_S + SETTLE_S)
        self.check_settled()
        if self.random.random() < 0.5:
            self.lose_last_node()
        self.finish()

    # --- Faults ---

    def start_node(self) -> None:
        name = f"n{self._numbers()}"
        path = Path(0.0005, 0.005, self.random.choice([0.0, 0.01]), Random(f"path {name}"))
        self.line(f"{name} starts")
        offer = NodeOffer(name, 29500, 1, None, self.limits, self.keep_alive_s)
        self.nodes[name] = SimNode(
            name, self.network, path, Random(f"node {name}"), self._numbers, offer, self
        )

    def kill(self) -> None:
        for node in self.some_node():
            self.line(f"{node.name} is killed")
            self._faulty.add(node.name)
            node.kill()

    def vanish(self) -> None:
        for node in self.some_node():
            self.line(f"{node.name} vanishes")
            self._faulty.add(node.name)
            node.kill(vanished=True)

    def stop(self) -> None:
        for node in self.some_node():
            length_s = self.random.uniform(0.2, 4.0)
            if not self.keep_alive_s:
                self._faulty.add(node.name)
            self.line(f"{node.name} is stopped for {length_s:.2f} s")
            node.stop()
            self.clock.after(length_s, node.resume)

    def fail(self) -> None:
        for node in self.some_node():
            node.fail()

    def cut(self) -> None:
        """Cut about half of the connections, which then reconnect."""
        end = self.network.lighthouse
        for connection in list(end.connections.values()) if end else []:
            if self.random.random() < 0.5:
                connection.cut(self.random.choice([0.001, None]), 0.001)
        self.line("connections are cut")

    def partition(self) -> None:
        for node in self.some_node():
            length_s = self.random.uniform(0.1, 3.0)
            if not self.keep_alive_s:
                self._faulty.add(node.name)
            self.line(f"{node.name} is cut off for {length_s:.2f} s")
            self.block(node, 1)
            self.clock.after(length_s, self.block, node, -1)

    def block(self, node: SimNode, change: int) -> None:
        node.path.blocked = [count + change for count in node.path.blocked]

    def restart_lighthouse(self) -> None:
        if self.lighthouse.is_up:
            self.line("the lighthouse is killed")
            self.lighthouse.kill()
            self.clock.after(self.random.uniform(0.02, 3.0), self.lighthouse.start, Disk.OWN)

    def some_node(self) -> list[SimNode]:
        """Return a list with one random live node, or an empty list."""
        living = self.living()
        return [self.random.choice(living)] if living else []

    def living(self) -> list[SimNode]:
        return [node for node in self.nodes.values() if node.state is not NodeState.GONE]

    # --- Invariants ---

    def line(self, text: str) -> None:
        self.findings.line(text)

    def stepped(self, core: WatchedCore, event: Event, effects: tuple[Effect, ...], now: float) -> None:
        for effect in effects:
            if isinstance(effect, SendMessage) and isinstance(effect.message, RoundFormed):
                self.check_formed(core, effect.message.round)

    def turned(self, core: WatchedCore) -> None:
        if core.counters[OWN_ERRORS]:
            self.findings.report("bug", "the lighthouse has raised an error")

    def check_formed(self, core: WatchedCore, formed: RoundAssignment) -> None:
        """Check that a new round has a valid size and no duplicate or known-dead node."""
        if self._formed.get(formed.id) == formed:
            return  # resent to a node that missed it
        names = [node.name for node in formed.nodes]
        self.line(f"round {formed.id.number} of {', '.join(names)}")
        for node in self.nodes.values():
            if node.active_round >= formed.id:
                text = f"round {formed.id.number} forms while {node.name} runs in the same or a later round"
                self.findings.report("one-incarnation", text)
        self._formed[formed.id] = formed
        if not self.limits.min_nodes <= len(set(names)) == len(names) <= self.limits.max_nodes:
            self.findings.report("size", f"{names} in a run of {self.limits}")
        members = core.members.jobs[JOB].members
        for each in formed.nodes:
            member = members[each.name]
            if member.incarnation != each.incarnation or member.state is not MemberState.ALIVE:
                self.findings.report("known-dead", f"{each.name} has a rank, but is {member.state.name}")

    def works(self, node: SimNode, place: RoundAssignment) -> None:
        """Check that a node starts its workers in a round that the lighthouse formed."""
        if self._formed.get(place.id) != place:
            self.findings.report(
                "one-rank", f"{node.name} runs in round {place.id.number}, which never formed"
            )

    def stops(self, node: SimNode, why: str) -> None:
        """Check that no healthy node is reported as lost, whatever happens to the lighthouse."""
        self.line(f"{node.name} stops its workers: {why}")
        lost, is_gone, _ = why.partition(" was lost")
        if is_gone and lost not in self._faulty:
            self.findings.report(
                "never-lost", f"{node.name} stops its workers because {why}, but it is healthy"
            )

    def succeeds(self, node: SimNode) -> None:
        """A node reports success only if every node of one round has finished in that round."""
        if not any(
            all(formed in self.nodes[each.name].finished_in for each in formed.nodes)
            for formed in self._formed.values()
        ):
            self.findings.report("false-success", f"{node.name} reports success, but no round has finished")

    def lose_last_node(self) -> None:
        """All nodes but one finish, and that one is lost. The others must run again."""
        working = [node for node in self.living() if node.state is NodeState.WORKING]
        if not working:
            return
        lost = working.pop(self.random.randrange(len(working)))
        for node in working:
            node.finish()
        self.clock.run_until(self.clock.now + self.random.uniform(0.0, 1.0))
        self.line(f"{lost.name} is lost after the others have finished")
        self._faulty.add(lost.name)
        lost.kill(vanished=self.random.random() < 0.5)
        self.clock.run_until(self.clock.now + self.keep_alive_s + 12.0)
        self.check_settled()

    def check_settled(self) -> None:
        """Check that as many nodes as allowed are working, all in the same round."""
        living = self.living()
        working = [node for node in living if node.state is NodeState.WORKING]
        enough = len(living) >= self.limits.min_nodes
        expected = min(len(living), self.limits.max_nodes) if enough else 0
        rounds = {node.place.id for node in working if node.place}
        if len(working) != expected or len(rounds) > 1:
            state = ", ".join(f"{node.name} {node.state.value}" for node in living)
            self.findings.report("stuck", f"{len(working)} of {expected} work, in rounds {rounds}: {state}")

    def finish(self) -> None:
        """Let all workers finish, and check that every node exits, including the spares."""
        working = [node for node in self.living() if node.state is NodeState.WORKING]
        for node in working:
            self.clock.after(self.random.uniform(0.0, 2.0), node.finish)
        self.clock.run_until(self.clock.now + 5.0)
        if working and (left := self.living()):
            state = ", ".join(f"{node.name} {node.state.value}" for node in left)
            self.findings.report(
                "end", f"all workers have finished, but these nodes have not exited: {state}"
            )


def violations(seeds: range, *faults: str) -> list[Violation]:
    """Return the violations of the first failing schedule."""
    return next(filter(None, (Rounds(seed, faults=faults).run() for seed in seeds)), [])


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--schedules", type=click.IntRange(1), default=1, show_default=True, help="Number of schedules."
)
@click.option("--seed", type=int, default=1, show_default=True, help="Seed of the first schedule.")
@click.option("--trace", is_flag=True, help="Print the events of each schedule.")
def main(*, schedules: int, seed: int, trace: bool) -> None:
    """Run agents and their lighthouse through faults. Exits with 1 if an invariant is violated."""
    failed = 0
    for each in range(seed, seed + schedules):
        found = Rounds(each, click.echo if trace else None).run()
        if found:
            failed += 1
            click.echo(f"seed {each}: {found[0]}")
    click.echo(f"{schedules} schedules, {failed} failed")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
