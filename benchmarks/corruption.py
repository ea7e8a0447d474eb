"""How many large but finite gradient errors are caught, and how many steps of a healthy job are repeated.

Two replicas train a small GPT on ordinary and on heavy-tailed text, each without and with injected errors.
Quarantine is off, so that the faulty replica keeps training.
"""

from __future__ import annotations

import json
import tempfile
from pathlib import Path
from typing import Any

import click

from benchmarks.corruption_rank import REPLICAS, Run, train_replica
from benchmarks.fleet import lighthouse
from benchmarks.forked import Forked
from benchmarks.loss_curve import LONG_HEARTBEAT_TIMEOUTS
from benchmarks.report import Case, Target, new_report

CAUGHT_PERCENT, LOSS_PERCENT, REPEATED_PERCENT = 95.0, 0.1, 1.0


def train(run: Run) -> dict[str, Any]:
    """Return the result of the replica that may be faulty, and how often each replica was blamed."""
    run.directory.mkdir()
    with Forked() as forked:
        for replica in range(REPLICAS):
            forked.start(train_replica, run, replica)
        forked.wait()
    logs = [(run.directory / f"{replica}.log").read_text() for replica in range(REPLICAS)]
    blames = [log.count("computed wrong gradients") for log in logs]
    return {**json.loads((run.directory / "1.json").read_text()), "blames": blames}


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--steps", type=click.IntRange(100), default=2500, show_default=True, help="Per run.")
def main(*, as_json: bool, steps: int) -> None:
    """Measure the check for gradient outliers."""
    report = new_report("corruption")
    with (
        tempfile.TemporaryDirectory() as directory,
        lighthouse(*LONG_HEARTBEAT_TIMEOUTS, "--quarantine-after", "0") as address,
    ):
        for data in ("ordinary", "heavy-tailed"):
            clean, faulty = (
                train(Run(Path(directory, f"{data}-{faults}"), steps, address, data != "ordinary", faults))
                for faults in (False, True)
            )
            errors = faulty["errors"]
            missed = [
                f"{each['size']:.3g}x in step {each['step']}" for each in errors if not each["is_caught"]
            ]
            caught, repeated = 100 - 100 * len(missed) / len(errors), 100 * clean["repeats"] / steps
            change = 100 * abs(faulty["loss"] / clean["loss"] - 1)
            report.cases += [
                Case.of(f"{data}: injected", REPLICAS, [len(errors)], unit="errors"),
                Case.of(f"{data}: caught", REPLICAS, [caught], f"missed: {', '.join(missed) or 'none'}", "%"),
                Case.of(f"{data}: loss difference", REPLICAS, [change], unit="%"),
                Case.of(f"{data}: clean steps repeated", REPLICAS, [repeated], unit="%"),
            ]
            report.targets += [
                Target.at_least(f"{data} text: the percentage of errors caught", CAUGHT_PERCENT, caught),
                Target.at_most(f"{data} text: the final loss's difference in percent", LOSS_PERCENT, change),
                Target.at_most(f"{data} text: the percentage of steps repeated", REPEATED_PERCENT, repeated),
                Target.at_most(
                    f"{data} text: the blames of a healthy replica",
                    0,
                    sum(clean["blames"]) + faulty["blames"][0],
                ),
            ]
    report.show(as_json)


if __name__ == "__main__":
    main()
