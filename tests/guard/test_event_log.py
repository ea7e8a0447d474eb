"""The in-memory log of worker events kept by the guard, the supervisor of worker processes."""

from __future__ import annotations

from procguard.guard.event_log import EVENTS_KEPT_MAX, EventLog
from procguard.process.events import WorkerEnded, WorkerStarted
from procguard.process.exits import Exit, ExitKind
from procguard.process.health.events import HealthStatus


def test_events_have_sequence_numbers_and_timestamps() -> None:
    event_log = EventLog(wall_clock=lambda: 1_700_000_000.0)
    event_log.add("started", "started, pid 7", "w0", at=5.0)
    event_log.add("gave_up", "w0 failed again")
    assert event_log.since(None, 10) == [
        {"seq": 1, "at": 5.0, "worker_id": "w0", "kind": "started", "text": "started, pid 7"},
        {
            "seq": 2,
            "at": 1_700_000_000.0,
            "worker_id": None,
            "kind": "gave_up",
            "text": "w0 failed again",
        },
    ]


def test_a_late_healthy_update_for_an_exited_worker_is_not_logged() -> None:
    """Health updates come from another thread, so one can arrive after the worker's exit was logged."""
    event_log = EventLog()
    for pid in (7, 8):
        event_log.add_event(WorkerStarted("w", pid, at=1.0))
        event_log.add_event(WorkerEnded("w", Exit(ExitKind.ERROR, 3, text="exit code 3"), at=1.0))
        event_log.add_health("w", HealthStatus.HEALTHY, ())
        event_log.add_health("w", HealthStatus.DEAD, ["exit code 3"])
    event_log.add_event(WorkerStarted("w", 9, at=1.0, adopted=True))
    event_log.add_health("w", HealthStatus.HEALTHY, ())
    assert [event["text"] for event in event_log.since(None, 10)] == [
        *("started, pid 7", "exit code 3", "dead: exit code 3"),
        *("started, pid 8", "exit code 3", "dead: exit code 3"),
        *("adopted, pid 9", "healthy"),
    ]


def test_reading_the_log_returns_the_events_after_a_sequence_number_or_else_the_latest_ones() -> None:
    event_log = EventLog()
    for number in range(1, 6):
        event_log.add("health", f"{number}")
    assert [event["seq"] for event in event_log.since(None, 2)] == [4, 5]
    assert [event["seq"] for event in event_log.since(2, 2)] == [3, 4]
    assert event_log.since(5, 2) == []
    assert event_log.since(None, 0) == []


def test_a_full_log_drops_its_oldest_events_and_keeps_incrementing_sequence_numbers() -> None:
    event_log = EventLog()
    for _ in range(EVENTS_KEPT_MAX + 3):
        event_log.add("health", "")
    kept = event_log.since(0, 10 * EVENTS_KEPT_MAX)
    assert len(kept) == EVENTS_KEPT_MAX
    assert [kept[0]["seq"], kept[-1]["seq"]] == [4, EVENTS_KEPT_MAX + 3]
