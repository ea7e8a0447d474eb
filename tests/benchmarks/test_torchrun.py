"""A small run of the torchrun node loss benchmark."""

from __future__ import annotations

import pytest

from tests.benchmarks.running import cases, report_of


@pytest.mark.chaos  # each of its processes imports torch
def test_a_node_loss_reports_notification_and_rendezvous_times() -> None:
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install 'procguard[torch]'")
    report = report_of("torchrun", "--rounds=1")
    assert cases(report) == {("SIGKILL: told", 2, "ms"), ("SIGKILL: formed", 2, "ms")}
