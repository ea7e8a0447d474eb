"""Every view has the same goodput, also while the job stands still."""

from __future__ import annotations

import pytest

from procguard.cli.launch_status import status_lines, status_of
from procguard.report.console.wording import last_line
from procguard.report.live.alerts import Alerts
from tests.report.world import World


@pytest.mark.parametrize("outcome", [None, "stopped", "failed"])
@pytest.mark.parametrize("is_stall", [True, False])
def test_a_stall_and_a_wait_for_a_node_lower_the_goodput_while_they_last(is_stall, outcome):
    world = World()
    world.train(1, 41)
    record = world.journal.record
    if is_stall:
        world.stall(20)
    else:
        world.journal.left("a", world.now)
        record.waited_until = world.now = world.now + 20
    record.outcome = outcome
    account = world.account()
    texts = [
        last_line("Stopped", 41, 60, 0, account.goodput, "").text,
        " ".join(status_lines(status_of(record, None, is_running=outcome is None), world.now)),
        *([Alerts().due(account, 0.0)[-1].text] if outcome else []),
    ]
    assert all("66.6 % goodput" in text for text in texts), texts


@pytest.mark.parametrize("outcome", ["stopped", "finished"])
def test_a_slow_shutdown_is_not_lost(outcome):
    world = World()
    world.train(1, 41)
    if outcome == "stopped":
        world.journal.left("a", world.now)
        world.now += 20
    else:
        world.stall(20)
    world.journal.record.outcome = outcome
    assert world.account().goodput == 1
