"""Fixtures that run real remote agents (``procguard-worker``) and clean up after them."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from procguard.process.health.notify_socket import socket_path
from tests.guard.conftest import no_leaked_processes
from tests.harness.job import Job
from tests.harness.process import REPOSITORY, Subprocess
from tests.remote_agent.fake_guard import FakeGuard

__all__ = ["no_leaked_processes"]

Launch = Callable[..., Subprocess]


@pytest.fixture
def guard() -> Iterator[FakeGuard]:
    running = FakeGuard()
    yield running
    running.close()


@pytest.fixture
def launch(tmp_path: Path, no_leaked_processes: None) -> Iterator[Launch]:
    """Yield ``launch(manager, command, *options)``, which starts a remote agent in ``tmp_path``.

    Teardown stops each agent and its worker.
    """

    def start(manager: FakeGuard, command: str, *options: str) -> Subprocess:
        program = [sys.executable, "-m", "procguard.worker_launcher", "--worker-id", "w0"]
        words = *program, "--manager-url", manager.url, "--command", command, *options
        return job.spawn(*words, stop_signal=signal.SIGTERM)

    with Job(tmp_path, PYTHONPATH=REPOSITORY, http_proxy="http://nowhere:1") as job:
        yield start
    assert not socket_path(tmp_path / "logs" / "w0.d").exists()
