"""``RestartPolicy``: the backoff delay before a failed worker restarts, and the limit on restarts."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from procguard.process.restart_policy import (
    JITTER,
    TIMES_COUNT_MAX,
    RestartHistory,
    RestartPolicy,
    backoff_delay,
    decide_restart,
)


def delays(policy: RestartPolicy, *failures_after_s: float, jitter_sample: float = 0.0) -> list[float | None]:
    """Return the restart delay after each of the given uptimes, or None where the limit is reached."""
    restarts, now, found = RestartHistory(), 0.0, []
    for uptime_s in failures_after_s:
        now += uptime_s
        decision = decide_restart(restarts, policy, now, jitter_sample)
        restarts = decision.restarts
        found.append(decision.delay_s)
        now += found[-1] or 0.0
    return found


SHORT_UPTIMES = (1.0,) * 8


@pytest.mark.parametrize(
    ("policy", "uptimes", "expected"),
    [
        pytest.param(
            RestartPolicy(),
            SHORT_UPTIMES,
            [0, 1, 2, 4, 8, None, None, None],
            id="doubles until the restart limit",
        ),
        pytest.param(
            RestartPolicy(100, 1e4),
            SHORT_UPTIMES,
            [0, 1, 2, 4, 8, 16, 32, 60],
            id="capped at the maximum delay",
        ),
        pytest.param(RestartPolicy(0), (1.0,), [None], id="restarts disabled"),
        pytest.param(RestartPolicy(3, delay_s=0.0), SHORT_UPTIMES[:4], [0, 0, 0, None], id="without a delay"),
        pytest.param(
            RestartPolicy(2, 10.0), (1, 1, 10, 1, 1), [0, 1, 0, 1, None], id="a stable run resets the backoff"
        ),
        pytest.param(
            RestartPolicy(2, 10.0), (1, 1, 9, 9), [0, 1, 2, 4], id="backs off below the restart limit"
        ),
        pytest.param(
            RestartPolicy(99, 10.0, 50.0, 50.0), (1, 1, 1), [0, 50, 50], id="a delay does not count as uptime"
        ),
    ],
)
def test_restart_delay_backs_off_exponentially_until_the_restart_limit_is_reached(
    policy: RestartPolicy, uptimes: tuple[float, ...], expected: list[float | None]
) -> None:
    """The worker fails after each of ``uptimes``. ``expected`` has each delay, or None for no restart."""
    assert delays(policy, *uptimes) == expected


def test_backoff_delay_is_shortened_by_jitter_and_capped_at_the_maximum() -> None:
    assert backoff_delay(3, 1.0, 60.0, 0.5) == 4.0 * (1 - JITTER / 2)
    assert backoff_delay(0, 1.0, 60.0, 0.5) == 0.0
    assert backoff_delay(10_000, 1.0, 60.0, 0.0) == 60.0


def test_message_for_a_reached_restart_limit_states_the_limit_and_names_max_restarts() -> None:
    text = "failed again after 3 restarts within 60 s (max_restarts)"
    assert RestartPolicy(3, 60.0).limit_text == text
    assert "max_restarts 0" in RestartPolicy(0, 60.0).limit_text


@given(
    uptimes=st.lists(st.floats(0.0, 50.0), max_size=60),
    max_restarts=st.integers(0, 6),
    window_s=st.floats(1.0, 100.0),
    jitter_sample=st.floats(0.0, 0.999),
)
def test_restarts_within_any_window_never_exceed_max_restarts(
    uptimes: list[float], max_restarts: int, window_s: float, jitter_sample: float
) -> None:
    policy = RestartPolicy(max_restarts, window_s, 0.5, 4.0)
    restarts, now, started = RestartHistory(), 0.0, []
    for uptime_s in uptimes:
        now += uptime_s
        decision = decide_restart(restarts, policy, now, jitter_sample)
        restarts = decision.restarts
        if decision.delay_s is not None:
            assert 0.0 <= decision.delay_s <= policy.delay_max_s
            now += decision.delay_s
            started.append(now)
    for last in started:
        assert sum(last - window_s < at <= last for at in started) <= max_restarts


def test_number_of_stored_restart_times_is_bounded() -> None:
    restarts, policy = RestartHistory(), RestartPolicy(10**9, 1e9, 0.0)
    for now in range(TIMES_COUNT_MAX + 50):
        restarts = decide_restart(restarts, policy, now, 0.0).restarts
    assert len(restarts.due) == TIMES_COUNT_MAX
