"""The guard (the process supervisor) works inside a program that forks without exec, as a DataLoader does.

A forked child inherits the guard's file descriptors, and in these tests it stays alive. Code that relies on
every copy of a descriptor being closed would therefore block.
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
from procguard.guard.monitoring.monitor import ProcessMonitor
from procguard.guard.recovery.state_file import StateFile
from procguard.process.health import notify_socket, stacks
from procguard.process.health.notify_socket import NotifySocket
from procguard.process.manager import ProcessManager
from procguard.transport.zmq.lighthouse_transport import ZmqLighthouseTransport
from tests.guard.programs import WAIT, forked_child, process
from tests.harness.ports import reserve_ports
from tests.harness.waiting import DEADLINE_S, until

HELD_S = 30.0
"""Lifetime of a forked child. Code that waits for the child then fails the test instead of hanging."""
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


def start_worker_that_dies_with_guard(state: Path) -> None:
    with ProcessManager(state) as manager:
        manager.register_worker_config("w0", {"command": "sleep 1000", "on_supervisor_death": "kill"})
        assert manager.start_worker("w0")


def run_stack_tool(state: Path) -> None:
    assert stacks._output_of([sys.executable, "-S", "-c", "print('here')"], DEADLINE_S) == "here\n"


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
@pytest.mark.parametrize(
    "start_subprocess", [start_worker, start_worker_that_dies_with_guard, run_stack_tool]
)
def test_starting_a_subprocess_is_not_blocked_by_a_concurrent_fork_in_another_thread(
    start_subprocess: Callable[[Path], None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    forker, pipe = ForkingThread(), os.pipe

    def pipe_and_fork() -> tuple[int, int]:
        ends = pipe()
        # Fork just as Popen creates the pipe that reports exec errors.
        if sys._getframe(1).f_code.co_name == "_execute_child":
            forker.fork()
        return ends

    monkeypatch.setattr(os, "pipe", pipe_and_fork)
    start_subprocess(tmp_path)
    assert forker.lives()


def test_every_subprocess_call_in_the_process_package_holds_the_lock_that_blocks_forks() -> None:
    """Scans the source code for subprocess calls, each of which must be inside ``with fork_lock``.

    Without that lock, a concurrently forked child inherits Popen's error pipe, which blocks Popen.
    """
    modules = Path(stacks.__file__).parent.parent.rglob("*.py")
    lines = [line for module in modules for line in module.read_text().splitlines()]
    starts = [at for at, line in enumerate(lines) if "subprocess.Popen(" in line or "subprocess.run(" in line]
    assert len(starts) == 4
    assert all(lines[at - 1].strip() == "with fork_lock:" for at in starts)


def test_the_control_socket_and_state_file_lock_can_be_reacquired_despite_a_forked_child(
    directory: Path,
) -> None:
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


def test_sending_to_a_closed_sd_notify_socket_is_refused_despite_a_forked_child(directory: Path) -> None:
    notify = NotifySocket(directory / "notify.sock")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as worker:
        worker.connect(str(notify.path))
        with forked_child():
            notify.close()
            with pytest.raises(ConnectionRefusedError):
                worker.send(b"WATCHDOG=1")


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_a_concurrent_fork_does_not_keep_a_workers_sd_notify_barrier_pipe_open(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In systemd's protocol, a worker sends ``BARRIER=1`` with a pipe and waits until the guard closes it."""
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


def test_a_client_sees_eof_when_the_control_server_closes_despite_a_forked_child(directory: Path) -> None:
    guard: Any = None  # The server needs no real guard, because the client sends no request.
    server = ControlServer(guard, directory / "s")
    server.start()
    with closing(socket.socket(socket.AF_UNIX)) as client:
        client.settimeout(DEADLINE_S)
        client.connect(str(server.path))
        until(lambda: server._connections, "the connection")
        with forked_child():
            server.close()
            assert client.recv(1) == b""


def test_a_dead_workers_pidfd_is_removed_from_the_epoll_set_despite_a_forked_child() -> None:
    """Closing the pidfd is not enough, because epoll keeps polling it while the child holds a copy."""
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


def test_closing_a_zmq_server_frees_its_port_and_disconnects_clients_despite_a_forked_child() -> None:
    first = ZmqLighthouseTransport("127.0.0.1", reserve_ports())
    port = first.port
    with closing(socket.create_connection(("127.0.0.1", port), DEADLINE_S)) as worker:
        assert worker.recv(1) == b"\xff", "ZeroMQ's greeting"
        with forked_child():
            first.close()
            while worker.recv(1 << 10):
                pass
            ZmqLighthouseTransport("127.0.0.1", port).close()
