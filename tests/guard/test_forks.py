"""A guard embedded in a program that forks without exec, as a DataLoader does.

Forked children inherit the guard's descriptors. They stay alive throughout each test, so code that waits for
them to close a descriptor blocks.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from procguard.guard.control.server import ControlServer
from procguard.guard.control.socket_file import listen_at
from procguard.guard.recovery.state_file import StateFile
from procguard.process.health import notify_socket, stacks
from procguard.process.health.monitor import ProcessMonitor
from procguard.process.health.notify_socket import NotifySocket
from procguard.process.manager import ProcessManager
from procguard.transport.zmq.endpoints import ZmqLighthouseTransport
from tests.guard.programs import DEADLINE_S, WAIT, forked_child, process, until

HELD_S = 30.0
"""Lifetime of a forked child. A start that waits for the child then fails the test instead of hanging."""
FORK_S = 0.2
"""A fork that is not blocked completes within this time."""


@pytest.fixture
def directory() -> Iterator[Path]:
    """Yield a directory whose path is short enough for a Unix socket address."""
    with tempfile.TemporaryDirectory(prefix="pg-") as name:
        yield Path(name)


class ForkingThread:
    """A thread that tries to fork at the moment that the test chooses."""

    def __init__(self) -> None:
        self._thread = threading.Thread(target=self._fork)
        self._pid = 0
        self._ends_at = 0.0

    def fork(self) -> None:
        """Fork on the first call only. Return when the fork is complete or appears to be blocked."""
        if self._thread.ident is None:
            self._thread.start()
            self._thread.join(FORK_S)

    def _fork(self) -> None:
        self._ends_at = time.monotonic() + HELD_S
        self._pid = os.fork()
        if self._pid == 0:
            time.sleep(HELD_S)
            os._exit(0)

    def lives(self) -> bool:
        """Kill the child, and return whether it was still alive at the time of the call."""
        asked_at = time.monotonic()
        self._thread.join()
        os.kill(self._pid, signal.SIGKILL)
        os.waitpid(self._pid, 0)
        return asked_at < self._ends_at


def start_worker(state: Path) -> None:
    with ProcessManager(state) as manager:
        manager.register_worker_config("w0", {"command": "sleep 1000"})
        assert manager.start_worker("w0")


def start_keeper(state: Path) -> None:
    with ProcessManager(state) as manager:
        manager.register_worker_config("w0", {"command": "sleep 1000", "on_supervisor_death": "kill"})
        assert manager.start_worker("w0")


def run_stack_tool(state: Path) -> None:
    assert stacks._output_of([sys.executable, "-S", "-c", "print('here')"], DEADLINE_S) == "here\n"


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
@pytest.mark.parametrize("start", [start_worker, start_keeper, run_stack_tool])
def test_a_start_does_not_wait_for_a_child_that_was_forked_meanwhile(
    start: Callable[[Path], None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    forker, pipe = ForkingThread(), os.pipe

    def pipe_and_fork() -> tuple[int, int]:
        ends = pipe()
        if sys._getframe(1).f_code.co_name == "_execute_child":  # Popen's pipe for exec errors.
            forker.fork()
        return ends

    monkeypatch.setattr(os, "pipe", pipe_and_fork)
    start(tmp_path)
    assert forker.lives()


def test_every_subprocess_start_holds_the_fork_lock() -> None:
    """Without the lock, a concurrently forked child inherits Popen's error pipe and blocks the start."""
    modules = Path(stacks.__file__).parent.parent.rglob("*.py")
    lines = [line for module in modules for line in module.read_text().splitlines()]
    starts = [at for at, line in enumerate(lines) if "subprocess.Popen(" in line or "subprocess.run(" in line]
    assert len(starts) == 3
    assert all(lines[at - 1].strip() == "with fork_lock:" for at in starts)


def test_forked_child_does_not_hold_the_socket_or_state_lock(directory: Path) -> None:
    state, path = StateFile(directory / "state.json"), directory / "s.sock"
    state.lock()
    listener = listen_at(path)
    with forked_child():
        listener.close()
        state.close()
        listen_at(path).close()
        after = StateFile(directory / "state.json")
        after.lock()
        after.close()


def test_sending_to_a_closed_notify_socket_fails_despite_a_forked_child(directory: Path) -> None:
    notify = NotifySocket(directory / "notify.sock")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as worker:
        worker.connect(str(notify.path))
        with forked_child():
            notify.close()
            with pytest.raises(ConnectionRefusedError):
                worker.send(b"WATCHDOG=1")


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_sd_notify_barrier_does_not_wait_for_a_forked_child(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    forker, close_all = ForkingThread(), notify_socket._close_all

    def fork_and_close(payload: bytes) -> None:
        forker.fork()
        close_all(payload)

    monkeypatch.setattr(notify_socket, "_close_all", fork_and_close)
    notify = NotifySocket(directory / "notify.sock")
    end, passed_on = os.pipe()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as worker:
        worker.connect(str(notify.path))
        socket.send_fds(worker, [b"BARRIER=1"], [passed_on])
    os.close(passed_on)
    assert notify.receive()
    assert os.read(end, 1) == b""
    assert forker.lives()
    os.close(end)
    notify.close()


def test_control_client_sees_eof_despite_a_forked_child(directory: Path) -> None:
    guard: Any = None  # The client sends no request.
    server = ControlServer(guard, directory / "s")
    server.start()
    with closing(socket.socket(socket.AF_UNIX)) as client:
        client.settimeout(DEADLINE_S)
        client.connect(str(server.path))
        until(lambda: server._connections, "the connection")
        with forked_child():
            server.close()
            assert client.recv(1) == b""


def test_dead_worker_leaves_the_epoll_set_despite_a_forked_child() -> None:
    """The kernel removes a closed descriptor from an epoll set only when its last copy is closed."""
    monitor = ProcessMonitor([], heartbeat_timeout=1000.0, zombie_detection=False)
    monitor.start()
    try:
        with process(WAIT) as worker:
            monitor.register_worker("w", {"pid": worker.pid})
            with forked_child():
                worker.kill()
                until(lambda: monitor._workers._workers["w"].pidfd is None, "the worker's exit is detected")
                assert monitor._running is not None
                assert monitor._running.loop._poll.poll(0) == []
    finally:
        monitor.stop()


def test_forked_child_does_not_hold_the_zmq_port_or_connections() -> None:
    first = ZmqLighthouseTransport("127.0.0.1", 0)
    port = first.port
    with closing(socket.create_connection(("127.0.0.1", port), DEADLINE_S)) as worker:
        assert worker.recv(1) == b"\xff", "ZeroMQ's greeting"
        with forked_child():
            first.close()
            while worker.recv(1 << 10):
                pass
            ZmqLighthouseTransport("127.0.0.1", port).close()
