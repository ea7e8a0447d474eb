"""Runs each benchmark once and saves its report as JSON, with the date and the commit."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

import click
import psutil

from benchmarks.document.suite import SUITE, Benchmark

REPORTS = Path(__file__).parent / "reports"
ROOT = Path(__file__).parents[2]
CPU_SAMPLE_S = 2.0
BUSY_PERCENT = 15.0
"""If other processes use more of the CPU than this before a run, the report notes that it was busy."""

Run = dict[str, Any]
"""A ``Report``, plus ``command``, ``date``, ``commit``, ``minutes`` and ``busy``."""


def measure_all(chosen: Sequence[Benchmark]) -> list[str]:
    """Run the benchmarks in order. Return the names of those that failed, whose old reports are kept."""
    failed = []
    for benchmark in chosen:
        click.echo(f"{benchmark.name}: about {benchmark.minutes:g} minutes", err=True)
        try:
            save(benchmark, [run(benchmark.module, flags) for flags in benchmark.flags])
        except RuntimeError as error:
            click.echo(str(error), err=True)
            failed.append(benchmark.name)
    return failed


def commit() -> str:
    """Return the checked-out commit, marked if Python files have uncommitted changes."""

    def git(*arguments: str) -> str:
        return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).strip()

    try:
        return git("rev-parse", "--short", "HEAD") + ("-dirty" if git("status", "-s", "--", "*.py") else "")
    except (OSError, subprocess.CalledProcessError):
        return "unknown"


def run(name: str, flags: str) -> Run:
    """Run one command.

    Raises:
        RuntimeError: it exited without a report. Its standard error has the reason.
    """
    busy = max(BUSY_PERCENT, psutil.cpu_percent(CPU_SAMPLE_S))
    began, measured_commit = time.monotonic(), commit()
    arguments = ["-m", f"benchmarks.{name}", *flags.split()]
    command = " ".join(["python", *arguments])
    ran = subprocess.run(
        [sys.executable, *arguments, "--json"],
        stdout=subprocess.PIPE,
        text=True,
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        check=False,  # some exit with 1 if a target is missed
    )
    if not ran.stdout.startswith("{"):
        raise RuntimeError(f"{command} ended with exit code {ran.returncode} and no report")
    return {
        **json.loads(ran.stdout),
        "command": command,
        "date": datetime.now(timezone.utc).isoformat(timespec="seconds"),
        "minutes": (time.monotonic() - began) / 60,
        "busy": f"{busy:.0f} % of its CPU before this began" if busy > BUSY_PERCENT else "",
        "commit": measured_commit,
    }


def save(benchmark: Benchmark, runs: Sequence[Run]) -> None:
    """Merge the runs of a benchmark into one report, and write it."""
    measured = {
        "benchmark": benchmark.name,
        "machine": runs[0]["machine"],
        "commands": [one["command"] for one in runs],
        "date": runs[0]["date"],
        "commit": runs[0]["commit"],
        "minutes": round(sum(one["minutes"] for one in runs), 1),
        "busy": next((one["busy"] for one in runs if one["busy"]), ""),
        **{key: [each for one in runs for each in one[key]] for key in ("cases", "targets")},
    }
    lines = json.dumps(measured, indent=1, ensure_ascii=False)
    (REPORTS / f"{benchmark.name}.json").write_text(f"{lines}\n", encoding="utf-8")


def saved() -> list[dict[str, Any]]:
    """Return the saved reports, in the order of the suite."""
    paths = [REPORTS / f"{benchmark.name}.json" for benchmark in SUITE]
    return [json.loads(path.read_text(encoding="utf-8")) for path in paths if path.exists()]
