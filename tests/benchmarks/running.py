"""Run a benchmark from the command line, at a size too small for meaningful results."""

from __future__ import annotations

import json
import os
import signal
import sys
from contextlib import suppress
from typing import Any

from tests.harness.process import REPOSITORY, Subprocess


def report_of(benchmark: str, *flags: str) -> dict[str, Any]:
    """Run the benchmark, check its cases for consistency, and return its JSON report."""
    command = sys.executable, "-m", f"benchmarks.{benchmark}", "--json", *flags
    process = Subprocess(command, cwd=REPOSITORY, start_new_session=True)
    try:
        stdout, stderr = process.communicate()
    finally:
        with suppress(ProcessLookupError):  # after a timeout, also kill the benchmark's children
            os.killpg(process.pid, signal.SIGKILL)
        process.close()
    assert process.returncode == 0, stderr
    report: dict[str, Any] = json.loads(stdout)
    assert report["benchmark"] == benchmark
    for case in report["cases"]:
        assert case["n"] > 0 or case["name"].endswith("first error")
        values = [0, *(case[key] for key in ("min", "p50", "p99", "max") if case[key] is not None)]
        assert values == sorted(values), case
    return report


def cases(report: dict[str, Any]) -> set[tuple[str, int, str]]:
    """Return the name, member count and unit of each case."""
    return {(case["name"], case["members"], case["unit"]) for case in report["cases"]}
