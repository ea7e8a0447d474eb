"""``benchmarks.proactive``, the README's command for the detection time."""

from __future__ import annotations

import pytest

from tests.benchmarks.running import cases, report_of

pytestmark = pytest.mark.release


def test_a_small_run_reports_the_detection_and_both_pauses_for_a_crash_and_a_freeze():
    report = report_of("proactive", "--faults=1", "--timeout=2")
    metrics = "detection", "pause, proactive recovery on", "pause, proactive recovery off"
    assert cases(report) == {
        (f"{fault}: {metric}", 3, "ms") for fault in ("crash", "freeze") for metric in metrics
    }
