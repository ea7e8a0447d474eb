"""``/metrics`` exports losses as counters, although a launch's account can refund them."""

from __future__ import annotations

import asyncio
import re
from unittest.mock import AsyncMock, Mock

import pytest

from procguard.web.accounts import job_of
from procguard.web.loss_counters import LossCounters
from procguard.web.routes.health import HealthRoutes
from procguard.web.routes.lighthouse import SnapshotResult
from procguard.wire.account_messages import Account
from procguard.wire.snapshot_messages import Snapshot
from tests.lighthouse.scenario import SETTINGS


@pytest.mark.parametrize("has_lighthouse", [False, True])
def test_the_loss_counters_fall_at_a_relaunch_but_not_at_a_refund(has_lighthouse):
    source = Mock(is_configured=has_lighthouse)
    routes = HealthRoutes(None, source, lambda: True)

    def scrape(at, **figures):
        job = job_of(Account("job", at, has_replicas=True, committed_at=at, **figures))
        snapshot = Snapshot(7, 60.0, SETTINGS, (job,), ())
        result = SnapshotResult(snapshot, "") if has_lighthouse else SnapshotResult(None, "", job)
        source.snapshot_result = AsyncMock(return_value=result)
        text = asyncio.run(routes.metrics()).body.decode()
        return [float(value) for value in re.findall(r"procguard_job_lost_\w+_total\{.*\} (.+)", text)]

    assert scrape(1030, observed_s=30, steps_lost=9, lost_s=14) == [9, 14]
    assert scrape(1040, observed_s=40, steps_lost=3, lost_s=8) == [9, 14]
    assert scrape(1050, observed_s=50, steps_lost=4, lost_s=16) == [9, 16]
    assert scrape(1200, observed_s=90, steps_lost=1, lost_s=2) == [1, 2]


def test_the_failure_counter_does_not_fall_when_a_failure_turns_out_to_be_a_departure():
    counters = LossCounters()
    accounts = [Account("job", 1030, committed_at=1030, observed_s=30, failures=count) for count in (4, 3, 5)]
    assert [counters.without_refunds(job_of(account)).cost.failures for account in accounts] == [4, 4, 5]
