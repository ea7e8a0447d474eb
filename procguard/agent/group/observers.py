"""The observers to which ``GroupLoop`` passes its events. A further one needs a line in ``group_observers``.

The console, the report and the diagnosis are not in this list, because other components and threads call them
too. Their classes are behind the same boundaries.
"""

from __future__ import annotations

from procguard.agent.group.monitor import WorkerMonitor
from procguard.agent.group.protection import ProtectionWatch
from procguard.agent.plan import JobPlan
from procguard.agent.workers.results import RoundState
from procguard.containment.observers import Observers
from procguard.containment.parts import REPORT, STRAGGLERS, WARNINGS
from procguard.report.console.launch import LaunchConsole
from procguard.snapshots.server.core import SnapshotServer


class GroupObserver:
    """Ignores all events, which arrive on the agent's thread."""

    def workers_adopted(self) -> None:
        """This agent continues with the workers of one that has crashed."""

    def polled(self) -> None:
        """The loop is about to wait for its next event."""

    def workers_failed(self) -> None:
        """The workers of a failed attempt have exited."""

    def finished(self, step: int, *, has_succeeded: bool) -> None:
        """The run has ended at ``step``, and its report is about to be written."""

    def close(self) -> None:
        """Release all resources. This is called even if the observer is off."""


def group_observers(
    plan: JobPlan,
    state: RoundState,
    monitor: WorkerMonitor,
    snapshots: SnapshotServer,
    console: LaunchConsole,
) -> Observers[GroupObserver]:
    observers = Observers[GroupObserver]()
    observers.add(STRAGGLERS, STRAGGLERS.call(_Stragglers, monitor))
    observers.add(REPORT, REPORT.call(_WorkerWarnings, snapshots, console))
    if watch := WARNINGS.call(ProtectionWatch, plan, state, monitor.hook, snapshots, console):
        observers.add(WARNINGS, WARNINGS.call(_UnsavedState, watch))
    return observers


class _Stragglers(GroupObserver):
    def __init__(self, monitor: WorkerMonitor) -> None:
        self._monitor = monitor

    def polled(self) -> None:
        self._monitor.report_stragglers()


class _WorkerWarnings(GroupObserver):
    """Passes the warnings that the workers have sent to the last line and the report."""

    def __init__(self, snapshots: SnapshotServer, console: LaunchConsole) -> None:
        self._snapshots = snapshots
        self._console = console

    def polled(self) -> None:
        for topic, text in self._snapshots.warnings.copy().items():
            self._console.set_warning(topic, text)

    def finished(self, step: int, *, has_succeeded: bool) -> None:
        self.polled()


class _UnsavedState(GroupObserver):
    def __init__(self, watch: ProtectionWatch) -> None:
        self._watch = watch

    def workers_adopted(self) -> None:
        self._watch.stop_watching()

    def polled(self) -> None:
        self._watch.check()

    def workers_failed(self) -> None:
        self._watch.explain_failure()

    def finished(self, step: int, *, has_succeeded: bool) -> None:
        if has_succeeded:
            self._watch.check_final_step(step)
        self._watch.check(has_finished=has_succeeded)
