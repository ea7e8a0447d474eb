"""Smoke test of the benchmark that compares ProcGuard's process supervisor with other supervisors.

If no other supervisor is installed, only ProcGuard's is measured.
"""

from __future__ import annotations

import pytest

from tests.benchmarks.running import cases, report_of

WHAT = ("noticed", "replaced")
WHERE = ("", ", neighbour prints 100 lines/s")


@pytest.mark.release
def test_a_small_run_reports_failure_detection_time_restart_time_and_idle_cost_for_procguard() -> None:
    """Also checks that no duplicate worker runs after the supervisor itself is killed and restarted."""
    report = report_of("vs_supervisors", "--kills=1", "--idle=2", "--window=0.1", "--settle=1")
    assert cases(report) >= {
        *((f"{what}{where}: ProcGuard", 1, "ms") for what in WHAT for where in WHERE),
        ("copies after its own SIGKILL: ProcGuard", 1, "copies"),
        ("idle: ProcGuard", 2, "CPU s/minute"),
        ("idle: ProcGuard", 2, "MiB RSS"),
    }
    (one_copy,) = [target for target in report["targets"] if "copies" in target["name"]]
    assert one_copy["met"]
