"""The ``procguard selftest`` entry point: runs the checks, and prints their table."""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TextIO

import click
import msgspec

from procguard.errors import UsageError
from procguard.selftest.job import Job, JobFailed
from procguard.selftest.records import AUTO, PLAIN, REPLICAS, SHARING, WORLD, Machine, Plan
from procguard.selftest.results import Row
from procguard.selftest.scenario import run_scenario
from procguard.selftest.storage import check_storage
from procguard.snapshots.storage.locations import locate
from procguard.system.text import printable, table

MACHINE = "machine"
CLEANUP_S = 10
LOG_LINES_SHOWN = 20
SHARING_TIME_SHARE = 1 / 3
"""Limits the test of NCCL on one GPU, so that a hang there leaves time for the checks over Gloo."""


@click.command()
@click.option("--checkpoint-dir", metavar="DIR", help="Also test this directory or bucket URL.")
@click.option(
    "--compile-backend",
    type=click.Choice(["inductor", "aot_eager", "none"]),
    help="The backend of torch.compile.  [default: inductor on GPUs, aot_eager on CPUs]",
)
@click.option(
    "--timeout",
    type=click.IntRange(CLEANUP_S + 1),
    default=300,
    show_default=True,
    metavar="S",
    help=f"Seconds allowed in total, of which {CLEANUP_S} are reserved for cleaning up.",
)
@click.option(
    "--json",
    "report",
    type=click.File("a", lazy=False),  # an interrupted run leaves an earlier report intact
    help="Write the results, versions, devices and logs to this file.",
)
def selftest(
    *, checkpoint_dir: str | None, compile_backend: str | None, timeout: int, report: TextIO | None
) -> None:
    """Test training and recovery on this machine's GPUs, or else on its CPUs.

    Trains a small transformer as one world and as two replicas, while it kills, freezes and preempts their
    workers. Compares the weights, the step time and the memory with plain PyTorch. If Transformers or
    Lightning is installed, it also kills and preempts a job with --auto-prepare.

    CUDA_VISIBLE_DEVICES selects the GPUs. Exits with code 1 if a check fails.
    """
    if find_spec("torch") is None:
        raise UsageError("procguard selftest needs PyTorch; run pip install '.[torch]' in ProcGuard's clone")
    if checkpoint_dir == "":
        raise UsageError("--checkpoint-dir is empty; pass a directory, or omit the option")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up on SIGTERM as on Ctrl-C
    began_at = time.monotonic()

    def show(text: str) -> None:
        click.echo(f"[{time.monotonic() - began_at:3.0f} s] {text}", err=True)

    rows = []
    machine = Machine({}, [])
    if checkpoint_dir:
        show(f"Testing {checkpoint_dir}")
        rows += check_storage(locate(checkpoint_dir))
        for row in rows:
            show(f"Storage {row.status}: {printable(row.detail)}")
    with TemporaryDirectory(prefix="procguard-selftest-", ignore_cleanup_errors=True) as directory:
        deadline = began_at + timeout - CLEANUP_S
        jobs = {
            name: Job(Path(directory, str(number)), deadline)
            for number, name in enumerate((MACHINE, PLAIN, WORLD, REPLICAS, AUTO))
        }
        sharing_deadline = min(deadline, time.monotonic() + SHARING_TIME_SHARE * timeout)
        jobs[SHARING] = Job(Path(directory, "sharing"), sharing_deadline)
        show("Looking for GPUs")
        try:
            machine = jobs[MACHINE].describe_machine()
        except JobFailed as error:
            rows.append(Row(MACHINE, "devices", "failed", str(error)))
        else:
            rows += _train(jobs, machine, compile_backend, show)
        logs = {name: job.log() for name, job in jobs.items()}
    failed = {row.subject for row in rows if row.status == "failed"}
    for name in sorted(failed & logs.keys()):
        show("\n".join([f"{name}: the log ends with", *logs[name].splitlines()[-LOG_LINES_SHOWN:]]))
    cells = [["SUBJECT", "CHECK", "STATUS", "DETAIL"], *([*map(printable, row)] for row in rows)]
    click.echo("\n".join(table(cells, indent="")), err=report is not None and report.name == "<stdout>")
    if report:
        if os.path.isfile(report.name):
            report.truncate(0)
        checks = [row._asdict() for row in rows]
        json.dump(
            {"ok": not failed, **msgspec.to_builtins(machine), "checks": checks, "logs": logs},
            report,
            indent=2,
        )
    if failed:
        sys.exit(1)


def _train(
    jobs: dict[str, Job], machine: Machine, backend: str | None, show: Callable[[str], None]
) -> list[Row]:
    gpus = machine.gpus[: machine.workers]
    backend = backend or ("inductor" if gpus else "aot_eager")
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(len(gpus)))))
    plan = Plan(PLAIN, machine, visible, backend)
    if len(gpus) == 1:
        show("Testing whether NCCL lets two workers share the GPU")
        machine.can_share_over_nccl = jobs[SHARING].can_share_over_nccl(plan)
    devices = f"{len(gpus)} x {', '.join(sorted(set(gpus)))}" if gpus else "CPUs (PyTorch finds no GPU)"
    collectives = "NCCL" if machine.uses_nccl else "Gloo"
    summary = f"{machine.workers} workers on {devices}, {collectives}, compiler: {backend}"
    if machine.framework:
        summary += f", {machine.framework} {machine.versions[machine.framework]}"
    show(f"Using {summary}")
    return [Row(MACHINE, "devices", "ok", summary), *run_scenario(jobs, plan, show)]
