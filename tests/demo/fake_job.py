"""A simulated job whose replicas commit steps in virtual time and produce real journal entries."""

from __future__ import annotations

from procguard.demo.faults import Fault, Kind
from procguard.demo.journal import Ended, Stepped, Told
from procguard.demo.story import Act, BringBack, Finish, LighthouseOutage, Strike, Until
from procguard.demo.timeline import Chronicle

STEP_S = 0.02
TELL_S = {Kind.KILL: 0.001, Kind.STOP: 1.0}
UNTIL_STEPS_MAX = 10_000


class FakeJob:
    """Performs a scenario's actions. All present replicas commit each step in the same quorum."""

    def __init__(self, chronicle: Chronicle, *, notices: bool = True) -> None:
        self.chronicle = chronicle
        self.now = 100.0
        self.step = 0
        self.quorum = 1
        self.present = set(chronicle.names)
        self.acts: list[str] = []
        self._notices = notices

    def perform(self, act: Act) -> None:
        if isinstance(act, Until):
            for _ in range(UNTIL_STEPS_MAX):
                if act.holds():
                    return
                self.train()
            raise AssertionError(f"it never happened that {act.what}")
        self.acts.append(type(act).__name__)
        if isinstance(act, Strike):
            self.strike(act.fault)
        elif isinstance(act, BringBack):
            self.chronicle.bring_back(self.now)
            self.present.update(self.chronicle.names_of(act.fault.replica_id))
            self.quorum += 1
        elif isinstance(act, LighthouseOutage):
            self.chronicle.lighthouse_killed(self.now)
            for _ in range(round(act.length_s / STEP_S)):
                self.train()
            self.chronicle.lighthouse_back(self.now)
        elif isinstance(act, Finish):
            for name in sorted(self.present):
                self.chronicle.hear(Ended(name, self.now, self.step, 0.95, "same" + name.partition("/")[2]))

    def train(self) -> None:
        """Commit one step on all present replicas."""
        self.now += STEP_S
        self.step += 1
        for name in sorted(self.present):
            self.chronicle.hear(Stepped(name, self.now, self.step, True, self.quorum))

    def strike(self, fault: Fault) -> None:
        """Inject a fault that removes one replica and discards the step in progress."""
        self.now += fault.moment * STEP_S
        self.chronicle.strike(fault, self.now)
        self.present.difference_update(self.chronicle.names_of(fault.replica_id))
        self.quorum += 1
        self.now += TELL_S[fault.kind]
        for name in sorted(self.present):
            if self._notices:
                self.chronicle.hear(Told(name, self.now, fault.replica_id, False))
            self.chronicle.hear(Stepped(name, self.now, self.step, False, self.quorum - 1))
