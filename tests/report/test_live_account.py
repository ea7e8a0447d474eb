"""The dashboard's figures add up as the report's do."""

from __future__ import annotations

import pytest

from tests.report.world import World


def test_overlapping_failures_share_their_lost_time():
    world = World()
    world.train(1, 30)
    for _ in range(2):
        world.fail()
        world.restart()
    world.train(31, 40)
    account = world.account()
    assert [each.lost_s for each in account.incidents] == pytest.approx([account.lost_s / 2] * 2)
    assert account.lost_s >= 10
