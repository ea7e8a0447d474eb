"""Checks the directory of a finished run with the oracle, and formats the result."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from stress.nemesis import lost_time, oracle
from stress.nemesis.directory import Directory, read
from stress.nemesis.one_world import torchrun
from stress.nemesis.plan import Feature, Plan, Settings
from stress.nemesis.record import Record

if TYPE_CHECKING:
    from stress.nemesis.reference import Reference


class Result(Struct):
    """One seed's entry in the ``--json`` output. ``logs`` is None if they were removed."""

    seed: int
    layout: str
    faults: tuple[str, ...]
    violations: list[str]
    undetected: list[str]
    commits: int
    last_step: int | None
    exit_codes: list[int]
    seconds: float
    cpu_seconds: float
    reproduce: str
    logs: str | None
    reported_lost_s: float | None = None
    measured_lost_s: float | None = None
    expected_failure: str | None = None

    def __str__(self) -> str:
        outcome = "FAIL" if self.violations else "xfail" if self.expected_failure else "ok  "
        lines = [
            f"{outcome} seed {self.seed}, {self.layout}: {' '.join(self.faults)} "
            f"({self.commits} commits, {self.seconds:.0f} s, {self.cpu_seconds:.0f} s of CPU)",
            *(f"     undetected, as documented: {note}" for note in self.undetected),
            *(f"     {violation}" for violation in self.violations),
        ]
        lines += [f"     expected failure: {self.expected_failure}"] if self.expected_failure else []
        if (reported_s := self.reported_lost_s) is not None:
            lines += [f"     lost time: {reported_s:.2f} s reported, {self.measured_lost_s:.2f} s measured"]
        lines += [f"     logs: {self.logs}"] if self.logs else []
        lines += [f"     reproduce: {self.reproduce}"] if self.violations else []
        return "\n".join(lines)


def command_for(plan: Plan) -> str:
    """Return the command that repeats a plan, even after faults have been added to the schedule."""
    words = [f"--seed={plan.seed}", f"--layout={plan.layout}", f"--faults={','.join(plan.faults)}"]
    settings, defaults = plan.settings, Settings()
    if Feature.NODE_LOSS in plan.features:
        mode = "--bucket" if Feature.BUCKET in plan.features else "--nodes"
        mode = "--overlap" if Feature.OVERLAP in plan.features else mode
        words = ["--one-world" if Feature.ONE_WORLD in plan.features else mode, words[0]]
        defaults = Settings(settings.script)
    options = {
        "script": (settings.script, defaults.script),
        "run-args": (shlex.join(settings.run_args), ""),
        "pace": (settings.pace_s, defaults.pace_s),
        "max-stall": (settings.max_stall_s, defaults.max_stall_s),
        "timeout": (settings.timeout_s, defaults.timeout_s),
    }
    words += [f"--{name}={value}" for name, (value, default) in options.items() if value != default]
    words += ["--report"] * settings.checks_report
    return f"python -m stress.nemesis {shlex.join(words)}"


def judge(directory: Directory, exit_code: int, seconds: float) -> Result:
    """Check a finished run. ``exit_code`` is that of the injector process that ran the seed."""
    plan, record = directory.read_plan(), read(directory.record, Record) or Record()
    commits = [event for event in directory.events() if event.kind == "commit"]
    corrupted = frozenset((each.step, sample) for each in commits for sample in each.corrupted)
    if Feature.ONE_WORLD in plan.features:
        references = [torchrun.weights_in(directory)]
    else:
        references = [_reference(frozenset()).weights, _reference(corrupted).weights]
    run = oracle.Run(plan, record, directory.events(), directory.console.read_bytes(), *references)
    violations = oracle.violations(run) if record.episodes else []
    if exit_code:
        violations.append(f"the injector itself exited with {exit_code}; see {directory.log.name}")
    reported_s = measured_s = None
    if plan.settings.checks_report:
        reported_s, measured_s = _reported_lost_s(directory), lost_time.measure(run.events("commit"))
        violations += lost_time.violations(reported_s, measured_s)
    return Result(
        seed=plan.seed,
        layout=str(plan.layout),
        faults=plan.faults,
        violations=oracle.unexpected(violations, plan.limitation),
        undetected=[f"{each.fault}: {each.undetected}" for each in record.episodes if each.undetected],
        commits=len(commits),
        last_step=record.last_step,
        exit_codes=[each.code for each in record.exits],
        seconds=round(seconds, 1),
        cpu_seconds=round(record.cpu_s, 1),
        reproduce=command_for(plan),
        logs=str(directory.path),
        reported_lost_s=reported_s,
        measured_lost_s=measured_s,
        expected_failure=plan.limitation.name if plan.limitation else None,
    )


def _reported_lost_s(directory: Directory) -> float | None:
    command = [Path(sys.executable).with_name("procguard"), "report", directory.checkpoints, "--json"]
    result = subprocess.run([*map(str, command)], capture_output=True, check=False)
    return None if result.returncode else float(json.loads(result.stdout)["lost_s"])


@cache
def _reference(corrupted: frozenset[tuple[int, int]]) -> Reference:
    from stress.nemesis.reference import Reference  # imports PyTorch

    return Reference(corrupted)
