"""The CPU percentage that ``WatchedWorker`` reports for a worker, tested with fake CPU times."""

from __future__ import annotations

from typing import Any

import pytest

from procguard.config.worker import WorkerConfig
from procguard.guard.monitoring.watched_worker import WatchedWorker
from procguard.process.health.events import Usage


class Process:
    """A stand-in for ProcessTree."""

    cpu_s = 10.0

    def usage(self) -> Usage:
        return Usage(self.cpu_s, memory_bytes=1 << 20)


@pytest.fixture
def watched() -> WatchedWorker:
    watched = WatchedWorker(WorkerConfig(worker_id="w", command="x"))
    watched.process_started(7, at=0.0)
    process: Any = Process()
    watched.tree = process
    return watched


def cpu_percent(watched: WatchedWorker, now: float, used_s: float = 0.0) -> float | None:
    """Add ``used_s`` to the worker's CPU time, and return its CPU percentage at time ``now``."""
    tree: Any = watched.tree
    tree.cpu_s += used_s
    usage = watched.usage(now)
    assert usage is not None
    return usage.cpu_percent


def test_recent_query_does_not_shorten_the_averaging_window_of_cpu_percent(watched: WatchedWorker) -> None:
    """The worker uses 1 s of CPU time in 1.8 s. A query at 1.7 s does not affect the result at 1.8 s."""
    assert cpu_percent(watched, 100.0) is None
    assert cpu_percent(watched, 101.7, used_s=1.0) == pytest.approx(100 / 1.7)
    assert cpu_percent(watched, 101.8) == pytest.approx(100 / 1.8)


def test_cpu_percent_reflects_only_the_last_few_seconds_when_queried_frequently(
    watched: WatchedWorker,
) -> None:
    for tenth in range(50):
        cpu_percent(watched, 100.0 + tenth / 10, used_s=0.1)
    assert cpu_percent(watched, 105.0, used_s=0.1) == pytest.approx(100)
    for tenth in range(20):
        cpu_percent(watched, 105.1 + tenth / 10)
    assert cpu_percent(watched, 107.1) == pytest.approx(0)


def test_cpu_percent_is_unknown_at_the_first_query_after_a_worker_restart(watched: WatchedWorker) -> None:
    cpu_percent(watched, 100.0)
    watched.process_started(8, at=0.0)
    assert cpu_percent(watched, 102.0, used_s=1.0) is None
