"""How ``procguard status``, ``procguard failures`` and ``procguard report`` show a stalled training job.

A job is stalled when it stops completing steps. The ``render`` fixture formats a job with each of the three
commands.
"""

from __future__ import annotations

import pytest

from procguard.cli import failures
from procguard.cli.failure_sources import FailureData
from procguard.cli.lighthouse_status import as_text
from procguard.cli.report import report_page
from procguard.env import Address
from procguard.wire.snapshot_messages import Snapshot
from tests.cli.incident_views import stalled_job
from tests.lighthouse.scenario import SETTINGS


@pytest.fixture(params=["status", "failures", "report"])
def render(request, capsys):
    def render(job):
        if request.param == "status":
            return as_text(Snapshot(7, 600.0, SETTINGS, (job,), ()), Address("localhost", 1))
        if request.param == "report":
            return report_page([job], None, [], 1e9)
        failures._print_failures(FailureData((job,), None, 1e9, []), 20)
        return capsys.readouterr().out

    return render


def test_a_stalled_job_is_shown_with_the_stall_duration_the_reason_and_the_goodput(render):
    job = stalled_job()
    text = render(job)
    assert f"stalled for 1 min 55 s: {job.health.reason}" in text
    assert "62.5 %" in text
    assert "CUDA error" in text
    assert "spent training." not in text


def test_ansi_escape_sequences_in_a_trainers_error_text_are_not_printed(render):
    assert "\033" not in render(stalled_job("\033[2J"))


def test_status_marks_quarantined_and_straggler_replicas_and_prints_the_hung_replicas_stack():
    """A quarantined replica is one that is temporarily excluded from training."""
    text = as_text(Snapshot(7, 600.0, SETTINGS, (stalled_job(),), ()), Address("localhost", 1))
    states = [line.split()[:2] for line in text.splitlines() if "7.1" in line]
    assert states == [["a", "alive"], ["b", "quarantined"], ["c", "straggler"], ["d", "alive"]]
    assert all(value in text for value in ("3.0x", "60 %", "Stack of d", "load_batch"))
