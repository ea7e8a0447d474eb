"""Fixtures that run real remote agents (``procguard-worker``) and clean up after them."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from procguard.process.health.notify_socket import socket_path
from tests.guard.conftest import no_leaked_processes
from tests.remote_agent.fake_guard import FakeGuard

__all__ = ["no_leaked_processes"]

Launch = Callable[..., "subprocess.Popen[str]"]
STOP_TIMEOUT_S = 60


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
    launchers = []

    def start(manager: FakeGuard, command: str, *options: str) -> subprocess.Popen[str]:
        program = [sys.executable, "-m", "procguard.worker_launcher", "--worker-id", "w0"]
        launcher = subprocess.Popen(
            [*program, "--manager-url", manager.url, "--command", command, *options],
            cwd=tmp_path,
            text=True,
            stderr=subprocess.PIPE,
            env={
                **os.environ,
                "PYTHONPATH": str(Path(__file__).parents[2]),
                "http_proxy": "http://nowhere:1",
            },
        )
        launchers.append(launcher)
        return launcher

    yield start
    for launcher in launchers:
        launcher.send_signal(signal.SIGTERM)
        with launcher:
            launcher.wait(STOP_TIMEOUT_S)
    assert not socket_path(tmp_path / "logs" / "w0.d").exists()
