"""The nodes, their faults and their repairs, which are the same for both launchers."""

from __future__ import annotations

from itertools import count
from math import inf
from random import Random
from typing import NamedTuple

from stress.sim.long_run import assumptions as assumed
from stress.sim.long_run.assumptions import Fault, Kind


class Ending(NamedTuple):
    """How an attempt has ended."""

    kind: Kind
    rank: int | None
    """The group rank that a diagnosis would name, if any."""
    steps: int


class Site:
    """With ``has_bug``, the script always fails at one step: on one rank, on any rank, or on all."""

    def __init__(self, seed: int, spares: int = assumed.SPARES, *, has_bug: bool = False) -> None:
        self._random = Random(seed)
        self._faults = assumed.draw_faults(self._random)
        self.now = 0.0
        self._numbers = count()
        self.members = [self._new_name() for _ in range(assumed.NODES)]
        self.live = [*self.members]
        self.defects: dict[str, Kind] = {}
        self.ever_faulty: set[str] = set()
        self._never_repaired: set[str] = set()
        self._pickups: dict[str, float] = {}
        self._arrivals = [0.0] * spares
        self._outage_ends_at = 0.0
        self.bug_step = self._random.randrange(1, int(40 * assumed.DAY / assumed.STEP_S)) if has_bug else inf
        self._bug_ranks = [[self._random.randrange(assumed.NODES)], [*range(assumed.NODES)], []][seed % 3]

    def run(self, step: int, start_s: float, step_s: float) -> Ending:
        """Run one attempt from ``step``, until it fails or the simulation is over."""
        self.now += start_s
        ending = self._lasting_failure() or self._train(step, step_s)
        self.now += assumed.DETECTION_S[ending.kind]
        self.update_nodes()
        return ending

    @property
    def is_over(self) -> bool:
        return self.now >= assumed.LENGTH_S

    def request_repair(self, name: str) -> None:
        if name not in self._never_repaired:
            self._pickups.setdefault(name, self.now + assumed.PICKUP_S)

    def remove(self, name: str, at: float) -> None:
        self.live.remove(name)
        if name not in self._never_repaired:
            self._arrivals.append(at + assumed.REPAIR_S)

    def use(self, names: list[str]) -> None:
        """Nodes keep their ranks, and new ones fill the gaps."""
        chosen, before = set(names), set(self.members)
        joining = [name for name in names if name not in before]
        self.members = [name if name in chosen else joining.pop() for name in self.members]

    def call_person(self) -> None:
        """A person sends the faulty members to repair, and relaunches the job once it has enough nodes."""
        self.now += assumed.PERSON_S
        for name in self.members:
            if name in self.defects and name in self.live:
                self.remove(name, self.now)
        self.update_nodes()
        while len(self.live) < assumed.NODES:
            self.now = min(self._arrivals)
            self.update_nodes()
        self.fill_gaps()

    def fill_gaps(self) -> None:
        members = set(self.members)
        self.use(sorted(self.live, key=lambda name: name not in members)[: assumed.NODES])

    def update_nodes(self) -> None:
        for name, at in [*self._pickups.items()]:
            if at <= self.now:
                del self._pickups[name]
                if name in self.live and name not in self.members:
                    self.remove(name, at)
        for at in [at for at in self._arrivals if at <= self.now]:
            self._arrivals.remove(at)
            name = self._new_name()
            self.live.append(name)
            if self._random.random() < assumed.BAD_SPARE_SHARE:
                self.defects[name] = Kind.GPU
                self.ever_faulty.add(name)

    def _new_name(self) -> str:
        return f"node-{next(self._numbers)}"

    def _lasting_failure(self) -> Ending | None:
        if self.now < self._outage_ends_at:
            # Half of the time, one rank reads first, so that the outage looks like a fault of its node.
            return Ending(Kind.STORAGE, self._random.choice([None, self._random.randrange(assumed.NODES)]), 0)
        for rank, name in enumerate(self.members):
            if name in self.defects:
                return Ending(self.defects[name], rank, 0)
        return None

    def _train(self, step: int, step_s: float) -> Ending:
        until = max(self.now, self._faults[-1].at if self._faults else assumed.LENGTH_S)
        steps = int((until - self.now) / step_s)
        if step + steps >= self.bug_step:
            steps = int(self.bug_step - step)
            self.now += steps * step_s
            return Ending(Kind.BUG, self._random.choice(self._bug_ranks) if self._bug_ranks else None, steps)
        self.now = until
        if not self._faults:
            return Ending(Kind.SOFTWARE, None, steps)
        fault = self._faults.pop()
        self._inject(fault)
        return Ending(fault.kind, fault.rank, steps)

    def _inject(self, fault: Fault) -> None:
        name = self.members[fault.rank]
        if fault.kind is Kind.STORAGE:
            self._outage_ends_at = self.now + fault.length_s
            return
        self.ever_faulty.add(name)
        if fault.kind is Kind.HOST:
            self.remove(name, self.now)
        elif fault.is_lasting:
            self.defects[name] = fault.kind
            if fault.kind is Kind.GPU and len(self._never_repaired) < assumed.NEVER_REPAIRED:
                self._never_repaired.add(name)
