"""Fixtures that start ``procguard-run`` as a subprocess and check that it leaves nothing behind."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from procguard.agent.endpoints import lighthouse_ports
from tests.guard.conftest import no_leaked_processes
from tests.lighthouse.running import free_ports

__all__ = ["no_leaked_processes"]

Run = Callable[..., "subprocess.Popen[str]"]
REPOSITORY = Path(__file__).parents[2]


def first_words(console: str) -> list[str]:
    """Return how each of the launcher's lines begins."""
    return [line.removeprefix("procguard-run: ").split()[0] for line in console.splitlines()]


def master_port() -> int:
    """Return a master port P. The lighthouse ports derived from both P and P + 1 are free."""
    for _ in range(100):
        port = free_ports()
        with suppress(OSError):
            for first in (*lighthouse_ports(port), *lighthouse_ports(port + 1)):
                for each in (first, first + 1):
                    socket.create_server(("127.0.0.1", each)).close()
            return port
    raise AssertionError("no free ports")


@pytest.fixture
def run(tmp_path: Path, no_leaked_processes: None) -> Iterator[Run]:
    """Yield ``run(program, *options, arguments=(...), **variables)``. ``program`` is a script's source."""
    started = []

    def start(
        program: str, *options: str, arguments: tuple[str, ...] = (), **variables: str
    ) -> subprocess.Popen[str]:
        script = tmp_path / "train.py"
        script.write_text(program, encoding="utf-8")
        running = subprocess.Popen(
            [sys.executable, "-m", "procguard.agent", *options, str(script), *arguments],
            cwd=tmp_path,
            text=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env={**os.environ, "PYTHONPATH": str(REPOSITORY), "TMPDIR": str(tmp_path), **variables},
        )
        started.append(running)
        return running

    yield start
    for running in started:
        with running:
            running.terminate()
