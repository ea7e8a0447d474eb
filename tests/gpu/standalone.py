"""The scenarios with a standalone lighthouse and ``Manager`` loops, which no launcher supervises."""

from __future__ import annotations

import sys
from dataclasses import dataclass

from benchmarks.gpu import timeline
from tests.gpu import checks
from tests.gpu.outcome import Outcome
from tests.gpu.plan import DISCARDED, Plan
from tests.gpu.recovery_checks import SURVIVOR_PAUSE_S
from tests.gpu.session import Findings
from tests.gpu.training import SCRIPTS
from tests.harness.ports import reserve_ports

LIGHTHOUSE = (sys.executable, "-m", "procguard.lighthouse.cli")
REPLICAS = 3
VICTIM = REPLICAS - 1
PROACTIVE_TIMEOUT_S = 60
"""Far above ``SURVIVOR_PAUSE_S``, so that only a failure notification can end the collective in time."""
PASSIVE_TIMEOUT_S = 15
LIMIT_S = 150


@dataclass(frozen=True, kw_only=True)
class Standalone:
    """One of three replicas fails while the others wait for it in an all-reduce, and is replaced later.

    A killed replica's sockets close. A frozen one's stay open, so that only an abort ends the collective.
    """

    fault: str
    is_proactive: bool
    packages = ()

    @property
    def timeout_s(self):
        return PROACTIVE_TIMEOUT_S if self.is_proactive else PASSIVE_TIMEOUT_S

    def run(self, name, session):
        outcome = self._launch(name, session)
        findings = Findings(problems=list(checks.internal_errors(outcome)))
        if set(outcome.codes) != {0}:
            findings.problems.append(checks.describe_end(outcome))
            return findings
        weights = [result.weights for result in outcome.results.values()]
        if len(weights) != REPLICAS or len(set(weights)) > 1:
            findings.problems.append(f"the replicas have the weights {weights}")
        self._check_abort(outcome, findings)
        return findings

    def _launch(self, name, session):
        directory = session.directory / name
        port = reserve_ports()
        plan = Plan(
            str(directory), features=[], fault=self.fault, victim=f"{VICTIM}.0", is_tiny=session.is_tiny
        )
        variables = plan.as_environment() | {
            "NUM_REPLICA_GROUPS": REPLICAS,
            "PROCGUARD_LIGHTHOUSE": f"127.0.0.1:{port}",
            "PROCGUARD_PROACTIVE_RECOVERY": int(self.is_proactive),
            "PROCGUARD_TIMEOUT_SEC": self.timeout_s,
        }
        with session.job(name, limit_s=LIMIT_S, variables=variables) as job:
            job.spawn(*LIGHTHOUSE, f"--port={port}", name="lighthouse")
            *survivors, victim = [start_replica(job, replica) for replica in range(REPLICAS)]

            def has_crashed():
                return any(process.poll() == 1 for process in job.processes)

            job.reaches(lambda: has_crashed() or steps_after_fault(timeline.read(directory)))
            if steps_after_fault(timeline.read(directory)):
                job.kill([victim])
                victim = start_replica(job, VICTIM)
            return Outcome(directory, job.exit_codes([*survivors, victim], unless=has_crashed))

    def _check_abort(self, outcome, findings):
        (fault,) = outcome.events_of(timeline.FAULT)
        aborted = {event.rank for event in outcome.events_of(DISCARDED) if event.step == fault.step}
        if len(aborted - {fault.rank}) != REPLICAS - 1:
            findings.problems.append(f"only the replicas {sorted(aborted)} discarded step {fault.step}")
        pause_s = steps_after_fault(outcome.events)[0].at - fault.at
        text = f"the survivors paused for {pause_s:.1f} s, with a timeout of {self.timeout_s} s"
        longest_s = SURVIVOR_PAUSE_S + (0 if self.is_proactive else self.timeout_s)
        # An earlier end would mean that proactive recovery was not off.
        shortest_s = self.timeout_s / 2 if self.fault == "freeze" and not self.is_proactive else 0
        (findings.facts if shortest_s <= pause_s <= longest_s else findings.problems).append(text)


def start_replica(job, replica):
    return job.spawn(
        sys.executable,
        SCRIPTS / "manager_script.py",
        name=f"replica-{replica}-process-{len(job.processes)}",
        REPLICA_GROUP_ID=replica,
        RANK=0,
        LOCAL_RANK=replica,
    )


def steps_after_fault(events):
    fault = next((event for event in events if event.kind == timeline.FAULT), None)
    return [event for event in events if fault and event.kind == timeline.STEP and event.step >= fault.step]
