"""Fixtures that keep the CLI tests away from this machine's own guards and lighthouse."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

import pytest

from procguard.admin import query
from tests.lighthouse.running import closed_port


@pytest.fixture
def short_dir(monkeypatch):
    """Yield a directory whose path is short enough for a socket. Guards register in its ``run`` directory."""
    with tempfile.TemporaryDirectory(prefix="pg-") as name:
        monkeypatch.setenv("PROCGUARD_RUNTIME_DIR", str(Path(name) / "run"))
        yield Path(os.path.realpath(name))


@pytest.fixture
def default_port(monkeypatch):
    """Replace the default lighthouse port with one that refuses connections, and yield it."""
    with closed_port() as port:
        monkeypatch.setattr(query, "LIGHTHOUSE_PORT", port)
        yield port
