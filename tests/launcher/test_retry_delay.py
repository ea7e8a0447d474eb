"""The delay between the attempts of a remote agent (launcher) to reach its guard."""

from __future__ import annotations

from procguard.launcher.launcher import RETRY_S, retry_delay_s


def test_the_delay_doubles_and_stays_at_its_limit_through_a_long_outage():
    assert 2 * RETRY_S <= retry_delay_s(2, 2.0) <= 4 * RETRY_S
    assert 1.0 <= retry_delay_s(100_000, 2.0) <= 2.0
