"""How long a remote worker's agent waits between attempts to reach ProcGuard's process supervisor."""

from __future__ import annotations

from procguard.guard.remote_agent.launcher import RETRY_S, retry_delay_s


def test_retry_delay_grows_exponentially_and_stays_capped_after_many_failed_attempts():
    assert 2 * RETRY_S <= retry_delay_s(2, 2.0) <= 4 * RETRY_S
    assert 1.0 <= retry_delay_s(100_000, 2.0) <= 2.0
