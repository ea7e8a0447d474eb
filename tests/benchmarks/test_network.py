"""A run of the network benchmark with a small model. It checks the bytes transferred, but not the timings."""

from __future__ import annotations

import pytest

from benchmarks import network_link
from tests.benchmarks.running import report_of

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(not network_link.is_available(), reason="needs root and iproute2"),
]
pytest.importorskip("torch", reason="PyTorch is not installed")


def test_gradient_sync_and_recovery_from_a_peer_each_transfer_about_one_copy_of_the_data():
    """The traffic must be within 5% of the ideal amount, in each mode."""
    report = report_of("network", "--mib=8", "--batch=8", "--mbit=800", "--turns=1", "--no-torchft")
    found = {case["name"]: case["max"] for case in report["cases"]}
    for mode in ("plain", "fsdp", "compiled"):
        assert 1 <= found[f"traffic, {mode}, procguard"] <= 1.05
        assert 0.95 <= found[f"heal traffic, {mode}"] <= 1.05
    assert all(target["met"] for target in report["targets"] if "loss" in target["name"])
