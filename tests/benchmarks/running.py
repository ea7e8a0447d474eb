"""A benchmark, run as a user runs it, but so small that its figures mean nothing."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).parent.parent.parent
DEADLINE_S = 300
"""For what takes seconds on an idle machine."""


def report_of(benchmark: str, *flags: str) -> dict[str, Any]:
    """Its JSON report, looked through for cases that cannot be."""
    process = subprocess.Popen(
        [sys.executable, "-m", f"benchmarks.{benchmark}", "--json", *flags],
        cwd=REPOSITORY,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    try:
        stdout, stderr = process.communicate(timeout=DEADLINE_S)
    finally:
        with suppress(ProcessLookupError):  # else it is late, and what it has started is there as well
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    assert process.returncode == 0, stderr
    report: dict[str, Any] = json.loads(stdout)
    assert report["benchmark"] == benchmark
    for case in report["cases"]:
        assert case["n"] > 0 or case["name"].endswith("first error")
        values = [0, *(case[key] for key in ("min", "p50", "p99", "max") if case[key] is not None)]
        assert values == sorted(values), case
    return report


def cases(report: dict[str, Any]) -> set[tuple[str, int, str]]:
    """Name, members and unit of each."""
    return {(case["name"], case["members"], case["unit"]) for case in report["cases"]}
