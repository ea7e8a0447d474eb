"""Runs the fault-injection scenario of ``procguard demo`` on real processes.

It starts a lighthouse (the quorum server) and the replicas, and follows their event logs.
"""

from __future__ import annotations

import signal
import time
from contextlib import closing
from pathlib import Path
from random import Random
from typing import NamedTuple

from procguard.admin.query import Target, ask
from procguard.demo.agreement import FinalSnapshot
from procguard.demo.faults import Fault, Kind, generate_faults
from procguard.demo.processes import STEP_TIME_MS, Processes, free_port
from procguard.demo.report import Result
from procguard.demo.scenario import (
    Action,
    Finish,
    InjectFault,
    LighthouseOutage,
    RestoreReplica,
    WaitUntil,
    scenario,
)
from procguard.demo.timeline import RunHistory
from procguard.demo.view import View
from procguard.env import parse_address
from procguard.errors import LighthouseError

TICK_S = 0.01
WAIT_TIMEOUT_S = 60.0
"""The timeout for each condition that the scenario waits for. Most are met within a few seconds."""


class DemoOptions(NamedTuple):
    replicas: int
    kills: int
    seed: int
    proactive: bool
    """Whether replicas abort a step as soon as the lighthouse notifies them of a peer's failure."""
    ranks: int = 1
    """The number of processes per replica."""
    outage_s: float = 0.0
    """How long the lighthouse stays down after the demo kills it. 0 means that it is not killed."""


class _Aborted(Exception):
    """The scenario cannot continue."""


def run_scenario(options: DemoOptions, directory: Path, view: View) -> Result:
    """Run the demo with faults drawn from ``options.seed``. No child process outlives this call."""
    replica_ids = [str(number) for number in range(options.replicas)]
    faults = generate_faults(Random(options.seed), replica_ids, options.kills, options.ranks)
    history = RunHistory(replica_ids, proactive=options.proactive, ranks=options.ranks)
    began_at = time.monotonic()
    abort_reason = ""
    final_snapshot = None
    # A restarted lighthouse must listen where the replicas know it. Otherwise, any port (0) will do.
    port = free_port() if options.outage_s else 0
    processes = Processes(
        directory, ranks=options.ranks, proactive=options.proactive, seed=options.seed, port=port
    )
    with closing(processes):
        run = _Run(processes, history, view, options.outage_s)
        try:
            run.start(replica_ids)
            for action in scenario(faults, history, options.outage_s):
                run.perform(action)
            run.wait(WaitUntil("all processes have exited", processes.all_exited))
            final_snapshot = run.fetch_final_snapshot()
        except _Aborted as error:
            abort_reason = str(error)
        crashed = processes.crashed_count()
    return Result(
        seed=options.seed,
        proactive=options.proactive,
        history=history,
        survivors_restarted=crashed,
        duration_s=time.monotonic() - began_at,
        abort_reason=abort_reason,
        final_snapshot=final_snapshot,
    )


class _Run:
    def __init__(self, processes: Processes, history: RunHistory, view: View, outage_s: float) -> None:
        self._processes = processes
        self._outage_s = outage_s
        self._history = history
        self._view = view
        self._address = ""

    def start(self, replica_ids: list[str]) -> None:
        self.wait(
            WaitUntil("the lighthouse is listening", lambda: self._processes.lighthouse_address() is not None)
        )
        self._address = self._processes.lighthouse_address() or ""
        self._view.on_lighthouse_ready(self._address)
        for replica_id in replica_ids:
            self._processes.start_replica(replica_id, self._address)

    def perform(self, action: Action) -> None:
        if isinstance(action, WaitUntil):
            self.wait(action)
        elif isinstance(action, InjectFault):
            self._inject_fault(action.fault)
        elif isinstance(action, RestoreReplica):
            self._restore_replica(action.fault)
        elif isinstance(action, LighthouseOutage):
            self._run_lighthouse_outage(action.length_s)
        elif isinstance(action, Finish):
            self._processes.request_finish(self._history.replica_ids[0])

    def wait(self, until: WaitUntil) -> None:
        """Poll the event logs until the condition is met. Raises ``_Aborted`` on a crash or timeout."""
        timeout_s = WAIT_TIMEOUT_S + self._outage_s
        deadline = time.monotonic() + timeout_s
        while True:
            self._read_event_logs()
            self._view.show(self._history, until.description)
            if until.predicate():
                return
            if exit_report := self._processes.unexpected_exit():
                raise _Aborted(exit_report)
            if time.monotonic() > deadline:
                raise _Aborted(f"timed out after {timeout_s:g} s waiting until {until.description}")
            time.sleep(TICK_S)

    def fetch_final_snapshot(self) -> FinalSnapshot:
        """Query the lighthouse for the job's status after training has finished."""
        requested_at = time.monotonic()
        try:
            snapshot = ask(Target(parse_address(self._address), "of this demo"), "", WAIT_TIMEOUT_S)
        except LighthouseError as error:
            raise _Aborted(str(error)) from None
        return FinalSnapshot(
            snapshot.jobs[0], requested_at, time.monotonic(), requested_at - snapshot.uptime_s
        )

    def _read_event_logs(self) -> None:
        for entry in self._processes.entries():
            self._history.add_entry(entry)

    def _inject_fault(self, fault: Fault) -> None:
        time.sleep(fault.step_fraction * STEP_TIME_MS / 1000)
        self._read_event_logs()
        number = signal.SIGKILL if fault.kind is Kind.KILL else signal.SIGSTOP
        self._history.inject_fault(fault, self._processes.inject_fault(fault.replica_id, fault.rank, number))

    def _run_lighthouse_outage(self, length_s: float) -> None:
        self._read_event_logs()
        back_at = time.monotonic() + length_s
        self._history.lighthouse_killed(self._processes.kill_lighthouse())
        self.wait(WaitUntil("the lighthouse is restarted", lambda: time.monotonic() >= back_at))
        self._processes.start_lighthouse()
        self.wait(
            WaitUntil("the lighthouse is listening again", lambda: bool(self._processes.lighthouse_address()))
        )
        self._history.lighthouse_restarted(time.monotonic())
        outage = self._history.outage
        assert outage is not None
        self.wait(WaitUntil("all replicas have reconnected to the lighthouse", lambda: outage.is_over))

    def _restore_replica(self, fault: Fault) -> None:
        """Resume a suspended replica, or restart a killed replica after all of its ranks have exited."""
        victim = fault.replica_id
        if fault.kind is Kind.KILL:
            self.wait(
                WaitUntil(
                    f"all ranks of replica {victim} have exited",
                    lambda: self._processes.has_replica_exited(victim),
                )
            )
            at = time.monotonic()
            self._processes.start_replica(victim, self._address)
        else:
            at = self._processes.inject_fault(victim, fault.rank, signal.SIGCONT)
        self._history.restore_replica(at)
