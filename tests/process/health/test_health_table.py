"""``HealthTable``, which tracks the heartbeat deadlines of many workers in a heap, tested in virtual time.

A worker fails when its deadline expires.
"""

from __future__ import annotations

import random

from procguard.guard.monitoring.rules import HealthTable
from procguard.process.health.events import (
    Failed,
    Heartbeat,
    HeartbeatTimeoutSet,
    Rules,
    Started,
    TimeoutExtended,
)
from procguard.system.deadlines import STALE_MAX

RULES = Rules(idle_fails=False)


def failed(table: HealthTable, now: float) -> list[str]:
    return [worker_id for worker_id, effect in table.tick(now) if isinstance(effect, Failed)]


def test_events_of_unknown_workers_are_ignored() -> None:
    table = HealthTable()
    assert table.step("a", Heartbeat(), 0.0) == ()
    assert table.next_deadline() is None
    assert table.tick(1e9) == []


def test_each_worker_fails_when_its_own_heartbeat_deadline_expires() -> None:
    table = HealthTable()
    for at, worker_id in enumerate("abc"):
        table.add(worker_id, RULES)
        table.step(worker_id, Started(1), 0.0)
        table.step(worker_id, Heartbeat(), float(at))
    assert table.next_deadline() == 10.0
    assert failed(table, 9.9) == []
    assert failed(table, 11.5) == ["a", "b"]
    assert failed(table, 100.0) == ["c"]
    assert table.next_deadline() is None


def test_removed_worker_has_no_deadline() -> None:
    table = HealthTable()
    table.add("a", RULES)
    table.step("a", Heartbeat(), 0.0)
    table.remove("a")
    table.remove("a")
    assert failed(table, 100.0) == []
    table.add("a", RULES)
    assert failed(table, 200.0) == []


def test_adding_an_existing_worker_again_clears_its_deadline() -> None:
    table = HealthTable()
    table.add("a", RULES)
    table.step("a", Heartbeat(), 0.0)
    table.add("a", RULES)
    assert failed(table, 100.0) == []


def test_heartbeats_add_no_heap_entries() -> None:
    table = HealthTable()
    table.add("a", RULES)
    for now in range(1000):
        table.step("a", Heartbeat(), now / 128)
    assert len(table._deadlines._heap) == 1
    assert failed(table, 999 / 128 + 9.99) == []
    assert failed(table, 999 / 128 + 10.0) == ["a"]


def test_heap_size_stays_bounded_when_a_heartbeat_timeout_is_shortened_repeatedly() -> None:
    table = HealthTable()
    table.add("a", RULES)
    table.step("a", Started(1), 0.0)
    for turn in range(3000):
        table.step("a", HeartbeatTimeoutSet(5000.0 - turn), 0.0)
    assert len(table._deadlines._heap) <= STALE_MAX + 2
    assert failed(table, 2001.0) == ["a"]


def test_restart_deadlines_gives_every_worker_its_full_heartbeat_timeout_again() -> None:
    table = HealthTable()
    for worker_id in "ab":
        table.add(worker_id, RULES)
        table.step(worker_id, Heartbeat(), 0.0)
    table.restart_deadlines(500.0)
    assert failed(table, 509.9) == []
    assert failed(table, 510.0) == ["a", "b"]


def test_workers_fail_exactly_at_their_deadlines_under_random_events() -> None:
    """The failures that ``HealthTable`` reports match those of a brute-force scan of all deadlines."""
    seed = 0
    rng = random.Random(seed)
    table, ends = HealthTable(), {}
    names = [f"w{number}" for number in range(20)]
    for name in names:
        table.add(name, RULES)
    now = 0.0
    for _ in range(3000):
        now += rng.random()
        expected = sorted(name for name, end in ends.items() if end <= now)
        assert sorted(failed(table, now)) == expected, f"seed {seed}"
        for name in expected:
            del ends[name]
        name = rng.choice(names)
        if rng.random() < 0.3 and name in ends:
            table.step(name, TimeoutExtended(extra := rng.random() * 40), now)
            ends[name] = max(ends[name], now + extra)
        elif name not in ends:
            table.step(name, Started(1), now)
            table.step(name, Heartbeat(), now)
            ends[name] = now + 10.0
