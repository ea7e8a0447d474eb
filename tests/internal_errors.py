"""Fails a test during which any of its processes has had an internal error, even a contained one."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

import pytest

from procguard.containment import error_log, parts


@pytest.fixture(scope="session", autouse=True)
def error_directory():
    """One for all tests, because fork servers and lighthouses outlive a test."""
    with tempfile.TemporaryDirectory(prefix="pg-errors-") as directory:
        os.environ[error_log.DIRECTORY_VARIABLE] = directory
        yield Path(directory)


@pytest.fixture(autouse=True)
def internal_errors(error_directory):
    """Return a function that takes the texts of the errors so far. A test that expects some must call it."""

    def take():
        paths = list(error_directory.iterdir())
        texts = [path.read_text(encoding="utf-8") for path in paths]
        for path in paths:
            path.unlink()
        return texts

    yield take
    error_log.reported.clear()
    for boundary in parts.OBSERVERS.values():
        boundary.has_failed = False
        boundary.has_ever_failed = False
    if unexpected := take():
        pytest.fail("\n".join(unexpected), pytrace=False)
