"""Failure detection by the lighthouse (the coordination server), simulated with many members.

A member is a training process that sends heartbeats to the lighthouse.
"""

from __future__ import annotations

from random import Random

from procguard.guard.config.loader import LighthouseConfig
from stress.sim.crowd import DEFAULTS, Crowd, NetworkNoise, check_failed_members_expire, run_with_noise
from stress.sim.scale import run_with_crashes


def test_simulated_heartbeat_and_timeout_settings_equal_the_lighthouse_defaults() -> None:
    config = LighthouseConfig()
    assert [round(1000 * value) for value in DEFAULTS] == [
        config.heartbeat_interval_ms,
        config.heartbeat_timeout_ms,
        config.thread_heartbeat_timeout_ms,
        config.disconnect_grace_ms,
        config.join_timeout_ms,
        config.standing_lease_ms,
        0,  # The simulation sets observer_wait_s to 0, because it does not use that feature.
    ]


def test_only_the_member_whose_heartbeats_are_blocked_is_marked_as_failed() -> None:
    crowd = Crowd(20, DEFAULTS)
    assert not any(crowd.tick() for _ in range(100))
    crowd.block(3, 0)
    crowd.block(3, 1)
    failed = [crowd.tick() for _ in range(15)]
    assert failed.index([3]) in (9, 10), "one heartbeat timeout, within one tick"
    assert sum(map(len, failed)) == 1


def test_each_of_50_crashes_among_500_members_is_reported_exactly_once() -> None:
    crowd, died = run_with_crashes(500, 3.0, 0.1, seed=1)
    assert died == 50
    assert len({notice.replica_id for notice in crowd.notices}) == len(crowd.notices) == 50
    assert crowd.events > 500 * 30 * 0.9


def test_members_are_marked_as_failed_under_50_percent_packet_loss_but_not_for_300_ms_pauses() -> None:
    assert sum(run_with_noise(Crowd(50, DEFAULTS), NetworkNoise(Random(1), 0.0, 5.0, 0.1), 600)) == 0
    noise = NetworkNoise(Random(1), 0.5, 0.0, 0.1)
    assert sum(run_with_noise(Crowd(50, DEFAULTS), noise, 100)) > 0
    assert noise.longest_s >= 1.4


def test_lighthouse_forgets_failed_members_after_an_hour() -> None:
    assert check_failed_members_expire() == []
