"""Fixtures that give each test its own ProcessManager and check that it leaks no processes."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from procguard.process.manager import ProcessManager
from tests.guard.processes import MARK, EventRecorder, kill, pids_with_mark
from tests.harness.waiting import until

GRACE_S = 2.0
"""How long to wait for a test's processes to finish exiting before they count as leaked."""


@pytest.fixture(autouse=True)
def no_leaked_processes(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Tag the test's processes with an environment variable, and fail if any outlives the test."""
    mark = secrets.token_hex(8)
    monkeypatch.setenv(MARK, mark)
    yield
    with suppress(AssertionError):
        until(lambda: not pids_with_mark(mark), within_s=GRACE_S)
    left = pids_with_mark(mark)
    for pid in left:
        kill(pid)
    assert not left, "the test has left processes behind"


@pytest.fixture
def manager(tmp_path: Path, no_leaked_processes: None) -> Iterator[ProcessManager]:
    with ProcessManager(tmp_path / "state") as running:
        yield running


@pytest.fixture
def event_recorder(manager: ProcessManager) -> EventRecorder:
    """Record the events of the manager's workers."""
    return EventRecorder(manager)
