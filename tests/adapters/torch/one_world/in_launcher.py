"""A snapshot server in the test's own process, so that a training can crash and resume from memory there."""

from __future__ import annotations

from contextlib import closing

import pytest

from procguard.snapshots.server.core import SnapshotServer


class Crash(Exception):
    pass


@pytest.fixture
def server(monkeypatch):
    with closing(SnapshotServer()) as running:
        for name, value in running.environment.items():
            monkeypatch.setenv(name, value)
        yield running
