"""Runs the demo scenario on real processes, following their journals to decide when to proceed."""

from __future__ import annotations

import signal
import time
from pathlib import Path
from random import Random
from typing import NamedTuple

from procguard.admin.query import Target, ask
from procguard.demo.agreement import LastLook
from procguard.demo.faults import Fault, Kind, draw
from procguard.demo.processes import STEP_TIME_MS, Processes, free_port
from procguard.demo.report import Result
from procguard.demo.story import Act, BringBack, Finish, LighthouseOutage, Strike, Until, story
from procguard.demo.timeline import Chronicle
from procguard.demo.view import View
from procguard.env import parse_address
from procguard.errors import LighthouseError

TICK_S = 0.01
PATIENCE_S = 60.0
"""The timeout for each wait. On an idle machine, a wait takes a few seconds."""


class Setting(NamedTuple):
    """The demo's options."""

    replicas: int
    kills: int
    seed: int
    proactive: bool
    ranks: int = 1
    outage_s: float = 0.0
    """The duration of the lighthouse outage, or 0 for none."""


class _Trouble(Exception):
    """The scenario cannot continue."""


def play(setting: Setting, folder: Path, view: View) -> Result:
    """Run the scenario for the setting's seed. No process outlives this call, even if it raises."""
    replica_ids = [str(number) for number in range(setting.replicas)]
    faults = draw(Random(setting.seed), replica_ids, setting.kills, setting.ranks)
    chronicle = Chronicle(replica_ids, proactive=setting.proactive, ranks=setting.ranks)
    began_at = time.monotonic()
    trouble, look = "", None
    port = free_port() if setting.outage_s else 0
    with Processes(
        folder, ranks=setting.ranks, proactive=setting.proactive, seed=setting.seed, port=port
    ) as processes:
        run = _Run(processes, chronicle, view, setting.outage_s)
        try:
            run.start(replica_ids)
            for act in story(faults, chronicle, setting.outage_s):
                run.perform(act)
            run.wait(Until("all processes have exited", processes.all_exited))
            look = run.last_look()
        except _Trouble as error:
            trouble = str(error)
        died = processes.died_count()
    return Result(
        seed=setting.seed,
        proactive=setting.proactive,
        chronicle=chronicle,
        survivors_restarted=died,
        duration_s=time.monotonic() - began_at,
        trouble=trouble,
        look=look,
    )


class _Run:
    """One run in progress."""

    def __init__(self, processes: Processes, chronicle: Chronicle, view: View, outage_s: float) -> None:
        self._processes = processes
        self._outage_s = outage_s
        self._chronicle = chronicle
        self._view = view
        self._address = ""

    def start(self, replica_ids: list[str]) -> None:
        """Wait for the lighthouse to listen, then start the replicas."""
        self.wait(
            Until("the lighthouse is listening", lambda: self._processes.lighthouse_address() is not None)
        )
        self._address = self._processes.lighthouse_address() or ""
        self._view.watch(self._address)
        for replica_id in replica_ids:
            self._processes.start_replica(replica_id, self._address)

    def perform(self, act: Act) -> None:
        """Perform one action of the scenario."""
        if isinstance(act, Until):
            self.wait(act)
        elif isinstance(act, Strike):
            self._strike(act.fault)
        elif isinstance(act, BringBack):
            self._bring_back(act.fault)
        elif isinstance(act, LighthouseOutage):
            self._lose_lighthouse(act.length_s)
        elif isinstance(act, Finish):
            self._processes.ask_to_end(self._chronicle.replica_ids[0])

    def wait(self, until: Until) -> None:
        """Follow the journals until the condition holds."""
        deadline = time.monotonic() + PATIENCE_S + self._outage_s
        while True:
            self._read()
            self._view.show(self._chronicle, until.what)
            if until.holds():
                return
            if obituary := self._processes.unexpected_end():
                raise _Trouble(obituary)
            if time.monotonic() > deadline:
                raise _Trouble(f"timed out after {PATIENCE_S:g} s waiting until {until.what}")
            time.sleep(TICK_S)

    def last_look(self) -> LastLook:
        """Fetch the lighthouse's final view of the job."""
        asked_at = time.monotonic()
        try:
            snapshot = ask(Target(parse_address(self._address), "of this demo"), "", PATIENCE_S)
        except LighthouseError as error:
            raise _Trouble(str(error)) from None
        return LastLook(snapshot.jobs[0], asked_at, time.monotonic(), asked_at - snapshot.uptime_s)

    def _read(self) -> None:
        for entry in self._processes.entries():
            self._chronicle.hear(entry)

    def _strike(self, fault: Fault) -> None:
        time.sleep(fault.moment * STEP_TIME_MS / 1000)
        self._read()
        number = signal.SIGKILL if fault.kind is Kind.KILL else signal.SIGSTOP
        self._chronicle.strike(fault, self._processes.strike(fault.replica_id, fault.rank, number))

    def _lose_lighthouse(self, length_s: float) -> None:
        self._read()
        back_at = time.monotonic() + length_s
        self._chronicle.lighthouse_killed(self._processes.kill_lighthouse())
        self.wait(Until("the lighthouse is restarted", lambda: time.monotonic() >= back_at))
        self._processes.start_lighthouse()
        self.wait(
            Until("the lighthouse is listening again", lambda: bool(self._processes.lighthouse_address()))
        )
        self._chronicle.lighthouse_back(time.monotonic())
        outage = self._chronicle.outage
        assert outage is not None
        self.wait(Until("all replicas have reconnected to the lighthouse", lambda: outage.is_over))

    def _bring_back(self, fault: Fault) -> None:
        """Resume a suspended replica, or restart a killed one after all its ranks exit, as an agent does."""
        victim = fault.replica_id
        if fault.kind is Kind.KILL:
            self.wait(
                Until(f"all ranks of replica {victim} have exited", lambda: self._processes.has_ended(victim))
            )
            at = time.monotonic()
            self._processes.start_replica(victim, self._address)
        else:
            at = self._processes.strike(victim, fault.rank, signal.SIGCONT)
        self._chronicle.bring_back(at)
