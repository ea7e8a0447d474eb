"""Smoke tests of the benchmark of healing, in which a recovering replica copies the model state of a peer."""

from __future__ import annotations

import pytest

from benchmarks.heal import checksum, state_of
from tests.benchmarks.running import cases, report_of

pytestmark = pytest.mark.slow


def test_a_small_run_reports_transfer_throughput_and_the_peak_memory_of_sender_and_receiver() -> None:
    report = report_of("heal", "--mib=4", "--rounds=2", "--kind=numpy")
    assert cases(report) == {
        ("floor: bare TCP", 2, "GB/s"),
        ("heal, numpy", 2, "GB/s"),
        ("most memory, source, numpy", 2, "MiB RSS"),
        ("most memory, fetcher, numpy", 2, "MiB RSS"),
    }
    assert [target["bound"] for target in report["targets"]] == ["at most", "at most", "at least"]


@pytest.mark.release  # slow: every process of this benchmark imports torch
@pytest.mark.py311("torchft")
def test_a_small_run_with_torch_tensors_reports_throughput_and_memory_for_procguard_and_torchft() -> None:
    report = report_of("heal", "--mib=4", "--rounds=2", "--kind=tensors", "--kind=torchft")
    assert {
        (name, 2, unit)
        for kind in ("tensors", "torchft")
        for name, unit in ((f"heal, {kind}", "GB/s"), (f"most memory, source, {kind}", "MiB RSS"))
    } <= cases(report)
    assert "healing throughput relative to torchft" in {target["name"] for target in report["targets"]}


@pytest.mark.release  # slow: both replicas import torch
def test_a_small_job_reports_the_extra_memory_of_a_heal_and_sends_no_frozen_weights() -> None:
    pytest.importorskip("torch")
    report = report_of("heal", "--mib=32", "--kind=lora")
    assert {(f"extra memory, {side}, lora", 2, "copies") for side in ("sender", "receiver")} <= cases(report)
    assert report["targets"][-1]["met"]


@pytest.mark.core
def test_the_checksum_is_equal_for_identical_states_and_changes_when_one_weight_changes() -> None:
    state = state_of(1 << 20)
    before = checksum(state)
    assert checksum(state_of(1 << 20)) == before
    state["weights"]["layer63"][0] += 1
    assert checksum(state) != before
