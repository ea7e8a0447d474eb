"""Runs the parts of the benchmark. ``docs/project/gpu-benchmark.md`` describes the method."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from importlib import metadata
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import click

from benchmarks.gpu.bench import Bench
from benchmarks.gpu.copies import measure_floors, measure_snapshots
from benchmarks.gpu.kills import measure_kills
from benchmarks.gpu.launchers import DLROVER_PACKAGES
from benchmarks.gpu.plan import FULL, PEERS, PROCGUARD, TINY, TORCHRUN, Workload
from benchmarks.gpu.relaunch import measure_relaunches
from benchmarks.gpu.results import Results
from benchmarks.report import Report, new_report

PART_LIMIT_S = 300.0
MEASURED_STEPS, TINY_MEASURED_STEPS = 30, 6


class Part(NamedTuple):
    measure: Callable[[Bench, str, Sequence[str]], None]
    peers: Sequence[str] = PEERS


PARTS = {
    "floors": Part(measure_floors, ()),
    "loop": Part(partial(measure_kills, "loop", False)),
    "trainer": Part(partial(measure_kills, "trainer", False)),
    "snapshots": Part(measure_snapshots, ()),
    "loop-compiled": Part(partial(measure_kills, "loop", True)),
    "trainer-compiled": Part(partial(measure_kills, "trainer", True)),
    "relaunch": Part(measure_relaunches, (PROCGUARD, TORCHRUN)),
}


def parse_part(text: str) -> tuple[str, Sequence[str]]:
    """Return the part's name and its peers, from ``PART`` or ``PART:PEER,PEER``."""
    name, _, listed = text.partition(":")
    if name not in PARTS:
        raise click.BadParameter(f"{name!r} is not a part. Choose from {', '.join(PARTS)}.")
    known = PARTS[name].peers
    peers = listed.split(",") if listed else known
    if unknown := set(peers) - set(known):
        raise click.BadParameter(
            f"{min(unknown)!r} is not a peer of {name}, which has: {', '.join(known) or 'none'}."
        )
    return name, peers


def describe(workload: Workload) -> str:
    """Name the device, the versions and the model."""
    device = "no GPU"
    if workload.device == "cuda":
        query = ["nvidia-smi", "--query-gpu=name,driver_version", "--format=csv,noheader"]
        try:
            device = subprocess.check_output(query, text=True).partition("\n")[0].replace(", ", ", driver ")
        except (OSError, subprocess.CalledProcessError) as error:
            raise click.UsageError(
                f"nvidia-smi finds no GPU ({error}). Pass --tiny to run on CPUs."
            ) from error
    facts = [device]
    for package in ("torch", "transformers", "procguard"):
        with suppress(metadata.PackageNotFoundError):
            facts.append(f"{package} {metadata.version(package)}")
    batch = f"{workload.rows} x {workload.tokens} tokens"
    return f"{', '.join(facts)}; {workload.parameters:,} parameters, {workload.state_bytes:,} bytes, {batch}"


@click.command(context_settings={"show_default": True})
@click.option(
    "--part",
    "parts",
    type=parse_part,
    metavar="PART[:PEER,...]",
    multiple=True,
    default=list(PARTS),
    help=f"Run these parts in this order. The peers are {', '.join(PEERS)}.",
)
@click.option(
    "--tiny", is_flag=True, help="Train a tiny model on CPUs, only to check that the benchmark runs."
)
@click.option("--output", type=click.Path(path_type=Path), help="Keep report.json and jobs.log here.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--dlrover", type=Path, default=DLROVER_PACKAGES, help="The directory with DLRover's packages.")
@click.option("--steps", type=click.IntRange(2), help=f"Time this many steps.  [default: {MEASURED_STEPS}]")
@click.option("--rows", type=click.IntRange(1), help=f"The batch size.  [default: {FULL.rows}]")
@click.option("--job-limit", "job_limit_s", default=240.0, help="The seconds after which a job has failed.")
@click.option("--time-limit", "time_limit_s", default=inf, help="The seconds after which the run ends.")
def main(
    *,
    parts: Sequence[tuple[str, Sequence[str]]],
    tiny: bool,
    output: Path | None,
    as_json: bool,
    dlrover: Path,
    steps: int | None,
    rows: int | None,
    job_limit_s: float,
    time_limit_s: float,
) -> None:
    """Measure what a step and a kill cost on one GPU, under ProcGuard, torchrun and DLRover.

    The exit code is 1 if a job has failed or could not run. A missed target does not change it.
    """
    deadline = time.monotonic() + time_limit_s
    workload = TINY if tiny else FULL
    workload = workload._replace(rows=rows or workload.rows)
    steps = steps or (TINY_MEASURED_STEPS if tiny else MEASURED_STEPS)
    # ``Results`` prints each row itself, so the rows stay out of the report whose progress is shown.
    results = Results(Report("gpu", f"{new_report('gpu').machine}, {describe(workload)}"), output)
    # Unwind on SIGTERM, which stops the running job and deletes its checkpoints.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with TemporaryDirectory(prefix="gpu-benchmark-", ignore_cleanup_errors=True) as directory:
        bench = Bench(workload, results, Path(directory), dlrover.resolve(), steps, job_limit_s)
        for name, peers in parts:
            bench.deadline = min(deadline, time.monotonic() + PART_LIMIT_S)
            with bench.reporting_failure(name):
                PARTS[name].measure(bench, name, peers)
    results.report.show(as_json)
    sys.exit(1 if results.has_failures else 0)


if __name__ == "__main__":
    main()
