"""Step time of an unchanged Transformers script under ``--auto-prepare``, compared with torchrun.

Two ranks train a Llama with 5.5 million parameters over Gloo, each with one thread. The launchers alternate,
and ProcGuard has its default settings. A sample is the mean step time of one run, including all snapshots.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

import click

from benchmarks.report import Case, Target, new_report

LAUNCHERS = {
    "torchrun": ["torch.distributed.run"],
    "procguard-run": ["procguard.agent", "--checkpoint-dir=run", "--auto-prepare"],
}
WORKER = Path(__file__).with_name("observer_worker.py")
WARM_UP_STEPS = 10
TIME_RATIO_MAX, STEP_MS_MIN = 1.03, 200


def mean_step_ms(launcher: list[str], steps: int) -> float:
    command = [sys.executable, "-m", *launcher, "--standalone", "--nproc-per-node=2"]
    command += [str(WORKER), str(WARM_UP_STEPS + steps)]
    with TemporaryDirectory() as directory:
        variables = os.environ | {"OMP_NUM_THREADS": "1"}
        subprocess.run(command, cwd=directory, env=variables, check=True, capture_output=True)
        return fmean(json.loads(Path(directory, "times.json").read_bytes())[WARM_UP_STEPS:])


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--runs", default=4, show_default=True, help="Runs per launcher.")
@click.option("--steps", default=60, show_default=True, help="Measured steps per run.")
def main(*, as_json: bool, runs: int, steps: int) -> None:
    """Compare the step time of an observed Trainer with its step time under torchrun."""
    report, step_ms = new_report("observer"), {name: list[float]() for name in LAUNCHERS}
    for run in range(runs):
        for name in sorted(LAUNCHERS, reverse=bool(run % 2)):
            step_ms[name].append(mean_step_ms(LAUNCHERS[name], steps))
    report.cases += [Case.of(name, 2, samples) for name, samples in step_ms.items()]
    plain_ms = fmean(step_ms["torchrun"])
    if plain_ms < STEP_MS_MIN:
        raise click.ClickException(f"a step takes {plain_ms:.0f} ms, and the target needs {STEP_MS_MIN} ms")
    ratio = fmean(step_ms["procguard-run"]) / plain_ms
    report.targets.append(Target.at_most("mean step time relative to torchrun", TIME_RATIO_MAX, ratio))
    report.show(as_json)


if __name__ == "__main__":
    main()
