"""Fixtures that start processes of a chosen release."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from functools import cache

import pytest

from tests.compatibility.release import REPOSITORY, unpack
from tests.guard.processes import until


class Process(subprocess.Popen):
    """A Python process that imports ProcGuard from ``source`` and writes its output to a file."""

    def __init__(self, source, arguments, log, environment):
        self._log = log
        with log.open("w") as output:
            super().__init__(
                [sys.executable, "-u", *map(str, arguments)],
                cwd=log.parent,
                env=os.environ | {"PYTHONPATH": str(source)} | environment,
                stdout=output,
                stderr=output,
            )

    @property
    def output(self):
        return self._log.read_text(errors="replace")

    def expect(self, pattern):
        until(lambda: self.poll() is not None or re.search(pattern, self.output), pattern)
        match = re.search(pattern, self.output)
        assert match, self.output
        return match

    def finish(self):
        assert self.wait(300) == 0, self.output
        return self.output


@pytest.fixture(scope="session")
def source(tmp_path_factory):
    """Return the source directory of a release, or of the working tree for ``"current"``."""
    return cache(
        lambda name: REPOSITORY if name == "current" else unpack(name, tmp_path_factory.mktemp(name))
    )


@pytest.fixture
def start(source, tmp_path):
    """Return a function that starts a Python process with the code of a release or a source directory."""
    processes = []

    def start(release, *arguments, **environment):
        directory = source(release) if isinstance(release, str) else release
        processes.append(Process(directory, arguments, tmp_path / f"{len(processes)}.log", environment))
        return processes[-1]

    yield start
    for process in reversed(processes):
        process.kill()
        process.wait()
        print(process.args, process.output[-3000:])


@pytest.fixture
def lighthouse(start, monkeypatch):
    """Return a function that starts a lighthouse and points ``PROCGUARD_LIGHTHOUSE`` at it."""

    def lighthouse(release, *flags, port=0):
        common = f"--port={port}", "--state-dir=lighthouse", "--heartbeat-timeout-ms=5000"
        process = start(release, "-m", "procguard.lighthouse.cli", *common, *flags)
        monkeypatch.setenv("PROCGUARD_LIGHTHOUSE", process.expect(r"listening on ([\d.]+:\d+)")[1])
        return process

    return lighthouse
