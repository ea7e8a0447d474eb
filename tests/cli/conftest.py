"""Fixtures that isolate the CLI tests from any guard or lighthouse that runs on this machine."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

import pytest

from procguard.admin import query
from tests.harness.ports import reserve_ports


@pytest.fixture
def short_dir(monkeypatch):
    """Yield a temporary directory whose path is short enough for a Unix socket.

    Guards that the test starts register in its ``run`` subdirectory.
    """
    with tempfile.TemporaryDirectory(prefix="pg-") as name:
        monkeypatch.setenv("PROCGUARD_RUNTIME_DIR", str(Path(name) / "run"))
        yield Path(os.path.realpath(name))


@pytest.fixture
def default_port(monkeypatch):
    """Replace the default lighthouse port with one that refuses connections, and yield it."""
    port = reserve_ports()
    monkeypatch.setattr(query, "LIGHTHOUSE_PORT", port)
    yield port
