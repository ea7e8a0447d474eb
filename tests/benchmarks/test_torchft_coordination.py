"""The benchmark helpers that run torchft's lighthouse and its clients without any training."""

from __future__ import annotations

import pytest

from benchmarks.fleet import HelperProcesses
from benchmarks.torchft_coordination import heartbeat_stats, rate_per_s, torchft_lighthouse
from tests.harness.waiting import until

pytestmark = pytest.mark.integration


def test_the_heartbeat_rate_is_estimated_from_the_time_since_the_last_heartbeat_of_each_client() -> None:
    assert rate_per_s([0.0, 0.02, 0.04, 0.06, 0.08, 0.1]) == pytest.approx(6 / 0.1)
    assert rate_per_s([]) == 0


@pytest.mark.py311("torchft")
def test_the_torchft_lighthouse_receives_heartbeats_from_all_ten_started_clients() -> None:
    with torchft_lighthouse() as running, HelperProcesses() as helpers:
        assert helpers.start("benchmarks.torchft_coordination", "beat", running.address, "10").receive() == {
            "ready": 10
        }
        until(lambda: heartbeat_stats(running.address).members >= 10)
        beats = heartbeat_stats(running.address)
        assert beats.per_s > 0
