"""Simulations with many members: healthy members stay alive, and each failure is reported.

The simulated settings must equal the lighthouse's defaults.
"""

from __future__ import annotations

from random import Random

from procguard.config.loader import LighthouseConfig
from sim.crowd import DEFAULTS, Crowd, NetworkNoise, check_failed_members_expire, run_with_noise
from sim.scale import run_with_crashes


def test_the_settings_are_the_defaults_of_the_lighthouse() -> None:
    config = LighthouseConfig()
    assert [round(1000 * value) for value in DEFAULTS] == [
        config.heartbeat_interval_ms,
        config.heartbeat_timeout_ms,
        config.thread_heartbeat_timeout_ms,
        config.disconnect_grace_ms,
        config.join_timeout_ms,
        config.standing_lease_ms,
        0,  # no simulated member joins as an observer
    ]


def test_only_a_member_without_heartbeats_fails() -> None:
    crowd = Crowd(20, DEFAULTS)
    assert not any(crowd.tick() for _ in range(100))
    crowd.block(3, 0)
    crowd.block(3, 1)
    failed = [crowd.tick() for _ in range(15)]
    assert failed.index([3]) in (9, 10), "one heartbeat timeout, within one tick"
    assert sum(map(len, failed)) == 1


def test_each_failure_is_reported_once() -> None:
    crowd, died = run_with_crashes(500, 3.0, 0.1, seed=1)
    assert died == 50
    assert len({notice.replica_id for notice in crowd.notices}) == len(crowd.notices) == 50
    assert crowd.events > 500 * 30 * 0.9


def test_pauses_of_300_ms_fail_no_member_but_50_percent_packet_loss_does() -> None:
    assert sum(run_with_noise(Crowd(50, DEFAULTS), NetworkNoise(Random(1), 0.0, 5.0, 0.1), 600)) == 0
    noise = NetworkNoise(Random(1), 0.5, 0.0, 0.1)
    assert sum(run_with_noise(Crowd(50, DEFAULTS), noise, 100)) > 0
    assert noise.longest_s >= 1.4


def test_failed_members_are_removed_after_an_hour() -> None:
    assert check_failed_members_expire() == []
