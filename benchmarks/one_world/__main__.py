"""Runs the parts of the benchmark. Each is a module whose ``measure()`` returns cases and targets."""

from __future__ import annotations

import importlib
from collections.abc import Sequence

import click

from benchmarks.document.suite import ONE_WORLD_PARTS
from benchmarks.report import Case, Target, new_report

PARTS = list(ONE_WORLD_PARTS)


@click.command(context_settings={"show_default": True})
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--part", "parts", type=click.Choice(PARTS), multiple=True, default=PARTS)
@click.option("--quick", is_flag=True, help="Take too few samples, only to check that the benchmark runs.")
def main(*, as_json: bool, parts: Sequence[str], quick: bool) -> None:
    """Measure what failures and snapshots cost one world, compared with torchrun and with replicas."""
    report = new_report("one_world")
    for part in parts:
        rows = importlib.import_module(f"benchmarks.one_world.{part}").measure(quick=quick)
        report.cases += [row for row in rows if isinstance(row, Case)]
        report.targets += [row for row in rows if isinstance(row, Target)]
        click.echo(f"{part}: {rows}", err=True)
    report.show(as_json)


if __name__ == "__main__":
    main()
