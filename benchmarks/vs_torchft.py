"""Recovery time after one of four replicas fails: ProcGuard and torchft, with default and tuned timeouts.

Each trial starts a new job (``vs_torchft_trainer.py``) and kills, stops, or hangs one replica. It yields one
sample of each metric, which is defined identically for all libraries. A survivor that exits with an error
is restarted, as a launcher would do, and counted.

The ``quickstart`` setting instead hangs that tutorial's script under ``procguard-run``, with its defaults.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from itertools import product
from multiprocessing.process import BaseProcess
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import click

from benchmarks import quickstart_job
from benchmarks.loops.descendants import kill_descendants_on_exit
from benchmarks.loops.journal import Event, Reader, path_of
from benchmarks.managers import PROCGUARD, TORCHFT, TORCHFT_ON_PROCGUARD, lighthouse_for
from benchmarks.report import MEDIAN_SAMPLES, Case, Report, Target, new_report
from benchmarks.timeouts import DEFAULT, SETTINGS, SHORT_JOIN, TUNED
from benchmarks.torchft_coordination import IS_INSTALLED
from benchmarks.trials import Trial, run_trials

REPLICAS = 4
STEADY_STEPS = 5
"""The steps that all replicas commit together before the fault."""
STEP_S = 0.05
START_S = 90.0
POLL_S = 0.02
LOG_TAIL = 2000
SIGNALS = {"hang": signal.SIGUSR1, "stop": signal.SIGSTOP, "kill": signal.SIGKILL}
METRICS = ("first error", "new quorum", "recovered")
QUICKSTART, QUICKSTART_RECOVERY_S = "quickstart", 20.0


class Scenario(NamedTuple):
    """One combination of fault, library and timeout settings."""

    fault: str
    kind: str
    settings: str

    @property
    def waits_long(self) -> bool:
        return self.settings != TUNED and (self.kind == TORCHFT or self.fault == "hang")


class Outcome(NamedTuple):
    """Milliseconds from the fault, or None if the event was not observed."""

    first_error_ms: float | None
    """A collective failed on any survivor."""
    quorum_ms: float | None
    """Every survivor had a quorum without the failed replica."""
    recovered_ms: float | None
    """Every survivor had committed a step without the failed replica."""
    restarts: int = 0


def outcome_of(survivors: Sequence[Sequence[Event]], fault_at: float) -> Outcome:
    """Reduce the survivors' journals to one sample."""
    after = [[event for event in events if event["at"] > fault_at] for events in survivors]
    errors = [event["waited_at"] for events in after for event in events if event.get("committed") is False]
    smaller = [[event for event in events if event.get("replicas", REPLICAS) < REPLICAS] for events in after]
    commits = [[event for event in events if event.get("committed")] for events in smaller]

    def slowest(found: list[list[Event]]) -> float | None:
        return 1000 * (max(events[0]["at"] for events in found) - fault_at) if all(found) else None

    first_error = 1000 * max(0, min(errors) - fault_at) if errors else None
    restarts = sum(event["event"] == "start" for events in after for event in events)
    return Outcome(first_error, slowest(smaller), slowest(commits), restarts)


def run_trainer(*arguments: Any) -> None:
    """Run a trainer in a child process. The import is local so that the parent need not load torch."""
    from benchmarks.vs_torchft_trainer import train

    train(*arguments)


class Job:
    """The replicas of one scenario, each forked from a server that has already imported torch."""

    def __init__(self, scenario: Scenario, address: str, directory: Path) -> None:
        self._scenario, self._address, self._directory = scenario, address, directory
        self._readers = [Reader(path_of(directory, group, 0)) for group in range(REPLICAS)]
        self._processes = [self._start(group) for group in range(REPLICAS)]

    def _start(self, group: int) -> BaseProcess:
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(["benchmarks.vs_torchft_trainer"])
        _, kind, settings = self._scenario
        process = context.Process(
            target=run_trainer, args=(kind, group, self._address, settings, self._directory)
        )
        process.start()
        return process

    def await_steps(self) -> None:
        """Wait until all replicas have committed ``STEADY_STEPS`` steps together.

        Raises:
            RuntimeError: The wait timed out. The message includes the end of each log.
        """
        deadline = time.monotonic() + START_S
        while min(self._steps_of_all(group) for group in range(REPLICAS)) < STEADY_STEPS:
            if time.monotonic() > deadline:
                logs = [log.read_text()[-LOG_TAIL:] for log in self._directory.glob("*.log")]
                raise RuntimeError("\n".join(["the replicas do not train together", *logs]))
            time.sleep(POLL_S)

    def _steps_of_all(self, group: int) -> int:
        steps = [event for event in self._readers[group].read() if event["event"] == "step"]
        return sum(step["committed"] and step["replicas"] == REPLICAS for step in steps)

    def inject(self, victim: int) -> float:
        """Inject the fault, and return the time at which it took effect."""
        pid = self._processes[victim].pid
        assert pid is not None
        at = time.monotonic()
        os.kill(pid, SIGNALS[self._scenario.fault])
        while self._scenario.fault == "hang":  # the hang begins in its next step
            wedged = [event for event in self._readers[victim].read() if event["event"] == "wedged"]
            if wedged:
                return float(wedged[0]["at"])
            time.sleep(POLL_S)
        return at

    def poll(self, victim: int, fault_at: float) -> Outcome:
        """Restart survivors that exited, and return the outcome so far."""
        survivors = [group for group in range(REPLICAS) if group != victim]
        for group in survivors:
            if not self._processes[group].is_alive():
                error = (self._directory / f"{group}.log").read_text().splitlines()[-1:]
                click.echo(f"{', '.join(self._scenario)}: replica {group} exited: {error}", err=True)
                self._processes[group] = self._start(group)
        return outcome_of([self._readers[group].read() for group in survivors], fault_at)

    def end(self) -> None:
        for process in self._processes:
            process.kill()
            process.join()


def trial(scenario: Scenario, seed: int, limit_s: float, outcomes: list[Outcome]) -> Trial:
    """Run one job with one fault. The seed selects the victim and the delay before the fault."""
    victim = seed % REPLICAS
    with (
        tempfile.TemporaryDirectory() as directory,
        lighthouse_for(scenario.kind, settings=scenario.settings) as address,
    ):
        job = Job(scenario, address, Path(directory))
        try:
            job.await_steps()
            time.sleep(Random(seed).uniform(0, STEP_S))
            at = job.inject(victim)
            while (outcome := job.poll(victim, at)).recovered_ms is None and time.monotonic() < at + limit_s:
                yield
            outcomes.append(outcome)
            click.echo(f"{', '.join(scenario)}: {outcome}", err=True)
        finally:
            job.end()


def add(report: Report, scenario: Scenario, outcomes: Sequence[Outcome], limit_s: float) -> None:
    """Add the results of one scenario to the report."""
    restarted = sum(outcome.restarts > 0 for outcome in outcomes)
    note = f"survivors restarted in {restarted} of {len(outcomes)} trials" if restarted else ""
    for index, metric in enumerate(METRICS):
        times = [outcome[index] for outcome in outcomes]
        if metric == "first error":  # no collective fails if the fault falls between two steps
            times = [ms for ms in times if ms is not None]
        report.cases.append(
            Case.of_trials(f"{', '.join(scenario)}: {metric}", REPLICAS, times, limit_s, note)
        )


def add_quickstart_hangs(report: Report, trials: int) -> None:
    """Hang the quickstart's script, with one and two ranks per replica."""
    for ranks in (1, 2):
        seconds, errors = zip(
            *[quickstart_job.hang_trial(ranks, seed) for seed in range(trials)], strict=True
        )
        name = f"hang, quickstart, {ranks} per replica"
        report.cases.append(
            Case.of(f"{name}: recovered", quickstart_job.REPLICAS, [1000 * s for s in seconds])
        )
        report.targets.append(
            Target.at_most(f"the longest recovery in seconds ({name})", QUICKSTART_RECOVERY_S, max(seconds))
        )
        report.targets.append(
            Target.at_most(f"the largest weight error in units of 1e-6 ({name})", 1, 1e6 * max(errors))
        )


@click.command(context_settings={"show_default": True})
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--trials", type=click.IntRange(1), default=MEDIAN_SAMPLES, help="Jobs per scenario.")
@click.option("--fault", "faults", type=click.Choice(list(SIGNALS)), multiple=True, default=list(SIGNALS))
@click.option(
    "--settings", type=click.Choice([*SETTINGS, QUICKSTART]), multiple=True, default=[*SETTINGS, QUICKSTART]
)
@click.option("--limit", "limit_s", default=200.0, help="Seconds to observe a job after the fault.")
def main(
    *, as_json: bool, trials: int, faults: Sequence[str], settings: Sequence[str], limit_s: float
) -> None:
    """Measure how quickly training resumes after a replica fails, compared with torchft."""
    if not IS_INSTALLED:
        raise click.ClickException("torchft is not installed: pip install '.[torchft]'")
    report = new_report("vs_torchft")
    scenarios = [
        Scenario(*key) for key in product(faults, (PROCGUARD, TORCHFT), settings) if QUICKSTART not in key
    ]
    if DEFAULT in settings:
        scenarios += [Scenario(fault, TORCHFT_ON_PROCGUARD, DEFAULT) for fault in faults if fault != "hang"]
        scenarios += [Scenario("hang", TORCHFT, SHORT_JOIN)] if "hang" in faults else []
    results: dict[Scenario, list[Outcome]] = {scenario: [] for scenario in scenarios}
    quick = [(one, seed) for seed in range(trials) for one in results if not one.waits_long]
    slow = [(one, seed) for one in results if one.waits_long for seed in range(trials)]
    with kill_descendants_on_exit():
        for plan, overlap in ((quick, False), (slow, True)):
            run_trials((trial(one, seed, limit_s, results[one]) for one, seed in plan), overlap=overlap)
        if QUICKSTART in settings and "hang" in faults:
            add_quickstart_hangs(report, trials)
    for scenario, outcomes in results.items():
        add(report, scenario, outcomes, limit_s)
    report.show(as_json)
    sys.exit(not all(target.met for target in report.targets))


if __name__ == "__main__":
    main()
