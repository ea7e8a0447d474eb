"""A simulated job whose replicas commit steps in virtual time and log the same events as real ones."""

from __future__ import annotations

from procguard.demo.faults import Fault, Kind
from procguard.demo.journal import Notified, StepFinished, TrainingFinished
from procguard.demo.scenario import Action, Finish, InjectFault, LighthouseOutage, RestoreReplica, WaitUntil
from procguard.demo.timeline import RunHistory

STEP_S = 0.02
NOTIFY_S = {Kind.KILL: 0.001, Kind.STOP: 1.0}
UNTIL_STEPS_MAX = 10_000


class FakeJob:
    """Performs a scenario's actions. All present replicas commit each step in the same quorum."""

    def __init__(self, history: RunHistory, *, notices: bool = True) -> None:
        self.history = history
        self.now = 100.0
        self.step = 0
        self.quorum = 1
        self.present = set(history.names)
        self.actions: list[str] = []
        self._notices = notices

    def perform(self, action: Action) -> None:
        if isinstance(action, WaitUntil):
            for _ in range(UNTIL_STEPS_MAX):
                if action.predicate():
                    return
                self.train()
            raise AssertionError(f"timed out waiting until {action.description}")
        self.actions.append(type(action).__name__)
        if isinstance(action, InjectFault):
            self.inject_fault(action.fault)
        elif isinstance(action, RestoreReplica):
            self.history.restore_replica(self.now)
            self.present.update(self.history.names_of(action.fault.replica_id))
            self.quorum += 1
        elif isinstance(action, LighthouseOutage):
            self.history.lighthouse_killed(self.now)
            for _ in range(round(action.length_s / STEP_S)):
                self.train()
            self.history.lighthouse_restarted(self.now)
        elif isinstance(action, Finish):
            for name in sorted(self.present):
                self.history.add_entry(
                    TrainingFinished(name, self.now, self.step, 0.95, "same" + name.partition("/")[2])
                )

    def train(self) -> None:
        """Commit one step on all present replicas."""
        self.now += STEP_S
        self.step += 1
        for name in sorted(self.present):
            self.history.add_entry(StepFinished(name, self.now, self.step, True, self.quorum))

    def inject_fault(self, fault: Fault) -> None:
        """Inject a fault that removes one replica and discards the step in progress."""
        self.now += fault.step_fraction * STEP_S
        self.history.inject_fault(fault, self.now)
        self.present.difference_update(self.history.names_of(fault.replica_id))
        self.quorum += 1
        self.now += NOTIFY_S[fault.kind]
        for name in sorted(self.present):
            if self._notices:
                self.history.add_entry(Notified(name, self.now, fault.replica_id, False))
            self.history.add_entry(StepFinished(name, self.now, self.step, False, self.quorum - 1))
