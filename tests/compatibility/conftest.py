"""Fixtures that start processes of a chosen release."""

from __future__ import annotations

import sys
from functools import cache

import pytest

from tests.compatibility.release import REPOSITORY, unpack
from tests.harness.job import Job


@pytest.fixture(scope="session")
def source(tmp_path_factory):
    """Return the source directory of a release, or of the working tree for ``"current"``."""
    return cache(
        lambda name: REPOSITORY if name == "current" else unpack(name, tmp_path_factory.mktemp(name))
    )


@pytest.fixture
def start(source, tmp_path):
    """Return a function that starts a Python process with the code of a release or a source directory."""

    def start(release, *arguments, **environment):
        directory = source(release) if isinstance(release, str) else release
        return job.spawn(sys.executable, "-u", *arguments, **({"PYTHONPATH": directory} | environment))

    with Job(tmp_path) as job:
        yield start


@pytest.fixture
def lighthouse(start, monkeypatch):
    """Return a function that starts a lighthouse and points ``PROCGUARD_LIGHTHOUSE`` at it."""

    def lighthouse(release, *flags, port=0):
        common = f"--port={port}", "--state-dir=lighthouse", "--heartbeat-timeout-ms=5000"
        process = start(release, "-m", "procguard.lighthouse.cli", *common, *flags)
        monkeypatch.setenv("PROCGUARD_LIGHTHOUSE", process.expect(r"listening on ([\d.]+:\d+)")[1])
        return process

    return lighthouse
