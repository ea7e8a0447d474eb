"""Randomized test of ``WorkerHealth``, the state machine that decides whether a worker is healthy."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace

import pytest

from procguard.guard.monitoring.rules import WorkerHealth
from procguard.process.health.events import (
    Cause,
    CheckUrl,
    Effect,
    Ended,
    Event,
    Failed,
    Heartbeat,
    HeartbeatTimeoutSet,
    MonitorStalled,
    Notified,
    Ready,
    Recovered,
    Rules,
    Sample,
    Sampled,
    Started,
    Stopping,
    Tick,
    TimeoutExtended,
    UrlCheckDone,
    UrlCheckRule,
    UrlCheckStarted,
    Usage,
    WatchdogTriggered,
)

STEPS = 400
STARTS_AND_ENDS: list[Callable[[random.Random], Event]] = [
    lambda _: Started(7),
    lambda rng: Ended(rng.random() < 0.5, "exit code 3", rng.random() < 0.2),
]
OTHER_EVENTS: list[Callable[[random.Random], Event]] = [
    lambda _: Heartbeat(),
    lambda _: Ready(),
    lambda _: Notified(),
    lambda _: Stopping(),
    lambda _: WatchdogTriggered(),
    lambda _: MonitorStalled(),
    lambda rng: HeartbeatTimeoutSet(rng.choice([0.001, 1.0, 60.0])),
    lambda rng: TimeoutExtended(rng.choice([0.0, 1.0, 60.0])),
    lambda rng: Sampled(rng.choice([None, Usage(rng.random(), 5)]), rng.random() < 0.5),
    lambda rng: UrlCheckStarted(rng.randrange(5)),
    lambda rng: UrlCheckDone(rng.randrange(5), rng.random() < 0.5, "HTTP status 500"),
]


class Walk:
    """Feeds random events to one WorkerHealth."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.now = rng.choice([0.0, 1e6])
        self.rules = Rules(
            heartbeat_timeout_s=rng.choice([0.1, 3.0, 10.0]),
            start_period_s=rng.choice([0.0, 0.3, 30.0]),
            ready_expected=rng.random() < 0.3,
            idle_fails=rng.random() < 0.5,
            memory_threshold_bytes=10.0,
            sample_interval_s=rng.choice([0.1, 1.0]),
            url=UrlCheckRule(rng.choice([0.1, 5.0]), 2.0, 2) if rng.random() < 0.5 else None,
        )
        self.health = WorkerHealth(self.rules)
        self.active_failure: Failed | None = None
        self.causes: set[Cause] = set()
        self.last_url_check = 0

    def go(self) -> None:
        for _ in range(STEPS):
            kind = self.rng.random()
            if kind < 0.5:
                self._pass_time()
            else:
                self.send(self.rng.choice(STARTS_AND_ENDS if kind < 0.55 else OTHER_EVENTS)(self.rng))

    def _pass_time(self) -> None:
        due = self.health.next_deadline()
        self.now += self.rng.random() if due is None else max(due - self.now, 0.0)
        self.send(Tick())
        after = self.health.next_deadline()
        assert after is None or after > self.now, (
            "a deadline that is due again immediately would make the monitor spin"
        )

    def send(self, event: Event) -> None:
        if isinstance(event, Started):
            self.active_failure = None
        if isinstance(event, (UrlCheckStarted, UrlCheckDone)) and self.rng.random() < 0.8:
            event = replace(event, number=self.last_url_check)
        for effect in self.health.step(event, self.now):
            self._check(effect)
        self.health.status(self.now)
        self.health.reasons()

    def _check(self, effect: Effect) -> None:
        match effect:
            case Failed():
                assert self.active_failure is None, "failed twice without recovering in between"
                self.active_failure = effect
                self.causes.add(effect.cause)
            case Recovered():
                assert self.active_failure is not None
                self.active_failure = None
            case Sample():
                assert self.rules.idle_fails
                self.send(Sampled(Usage(0.0, 1), effect.whole_tree))
            case CheckUrl():
                assert self.rules.url is not None
                assert effect.number > self.last_url_check
                self.last_url_check = effect.number


@pytest.mark.parametrize("first_seed", range(0, 200, 50))
def test_health_state_machine_keeps_its_invariants_under_random_event_sequences(first_seed: int) -> None:
    """Failures and recoveries alternate, a disabled check never fails, and no deadline stays overdue."""
    seen: set[Cause] = set()
    for seed in range(first_seed, first_seed + 50):
        walk = Walk(seed)
        try:
            walk.go()
        except AssertionError as error:
            raise AssertionError(f"Walk({seed}).go(): {error}") from error
        if not walk.rules.idle_fails:
            assert Cause.IDLE not in walk.causes
        if not walk.rules.ready_expected:
            assert Cause.NOT_READY not in walk.causes
        if walk.rules.url is None:
            assert Cause.URL_FAILS not in walk.causes
        seen |= walk.causes
    assert seen == set(Cause), "the random events must trigger every failure cause"
