"""Smoke tests of the benchmark of heartbeat processing in the lighthouse, the coordination server."""

from __future__ import annotations

import pytest

from tests.benchmarks.running import cases, report_of

pytestmark = pytest.mark.slow

NORMAL_LOAD_CASES = ("floor: bare ROUTER", "10 Hz")
LOADS = ("% of a core", "CPU us/beat", "MiB RSS")
SMALL = ("--rounds=1", "--beats=2000", "--members=10", "--turns=1", "--windows=1", "--window=0.2", "--fresh")


@pytest.mark.release
def test_a_small_run_reports_heartbeat_throughput_connection_rate_cpu_and_memory() -> None:
    report = report_of("ingest", *SMALL, "--alone", "--keys", "--knocks=3")
    assert cases(report) == {
        ("floor: bare ROUTER drain", 20, "beats/s"),
        ("floor: bare ROUTER drain", 20, "CPU s/100k beats"),
        ("saturation", 20, "beats/s"),
        ("saturation", 20, "CPU s/100k beats"),
        ("saturation with CURVE", 20, "beats/s"),
        ("saturation with CURVE", 20, "CPU s/100k beats"),
        ("connections", 3, "connections/s"),
        ("connections", 3, "CPU ms each"),
        ("connections with CURVE", 3, "connections/s"),
        ("connections with CURVE", 3, "CPU ms each"),
        *((name, members, unit) for name in NORMAL_LOAD_CASES for members in (1, 10) for unit in LOADS),
    }
    assert len(report["targets"]) == 2


@pytest.mark.release  # slow: torchft's lighthouse imports torch
@pytest.mark.py311("torchft")
def test_a_small_run_also_reports_the_cpu_and_memory_usage_of_the_torchft_lighthouse() -> None:
    report = report_of("ingest", *SMALL)
    assert {("10 Hz, torchft", members, unit) for members in (1, 10) for unit in LOADS} <= cases(report)
    targets = {target["name"] for target in report["targets"]}
    assert "CPU time per heartbeat relative to torchft with 10 replicas" in targets
