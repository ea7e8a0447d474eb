"""Runs the parts of the benchmark. Each is a module whose ``measure()`` returns cases and targets."""

from __future__ import annotations

import importlib
import pkgutil
from collections.abc import Sequence
from pathlib import Path

import click

from benchmarks.report import Case, Target, new_report

PARTS = [
    module.name
    for module in pkgutil.iter_modules([str(Path(__file__).parent)])
    if not (module.name.startswith("_") or module.name.endswith(("_worker", "_job")))
]


@click.command(context_settings={"show_default": True})
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--part", "parts", type=click.Choice(PARTS), multiple=True, default=PARTS)
@click.option("--quick", is_flag=True, help="Take too few samples, only to check that the benchmark runs.")
def main(*, as_json: bool, parts: Sequence[str], quick: bool) -> None:
    """Measure what failures and snapshots cost a job without replicas."""
    report = new_report("one_world")
    for part in parts:
        rows = importlib.import_module(f"benchmarks.one_world.{part}").measure(quick=quick)
        report.cases += [row for row in rows if isinstance(row, Case)]
        report.targets += [row for row in rows if isinstance(row, Target)]
        click.echo(f"{part}: {rows}", err=True)
    report.show(as_json)


if __name__ == "__main__":
    main()
