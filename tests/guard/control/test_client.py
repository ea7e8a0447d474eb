"""ControlClient, which sends commands to the guard (ProcGuard's process supervisor) over a Unix socket.

The tests use fake guards and sockets to check the client's results, errors and reconnection.
"""

from __future__ import annotations

import contextlib
import os
import socket
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from procguard.errors import GuardError, GuardUnreachable, UsageError
from procguard.guard.control.client import ControlClient
from procguard.guard.control.socket_file import Peer, listen_at, listener_pid
from tests.guard.fake_guard import FakeCommands, fake_guard
from tests.harness.waiting import DEADLINE_S


@pytest.fixture
def directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="pg-") as name:
        yield Path(os.path.realpath(name))


@contextlib.contextmanager
def fake_server(path: Path, response: bytes | None) -> Iterator[None]:
    """Run a server that answers each connection with ``response``, or disconnects if that is None."""
    listener = listen_at(path)
    listener.settimeout(DEADLINE_S)
    over = threading.Event()

    def serve() -> None:
        while True:
            connection, _ = listener.accept()
            with connection:
                if over.is_set():
                    return
                connection.settimeout(DEADLINE_S)
                if connection.recv(1000) and response is not None:
                    connection.sendall(response)

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield
    finally:
        over.set()
        listener_pid(path)  # One more connection wakes the thread so that it exits.
        thread.join(DEADLINE_S)
        listener.close()


def test_client_returns_the_results_of_commands_and_raises_the_errors_that_the_guard_reports(
    directory: Path,
) -> None:
    with fake_guard(directory) as (server, commands), ControlClient(server.path) as client:
        assert client.ask("stop", ids=["w0"], force=True) == {"w0": True}
        assert client.ask("status")["recovery"] is None
        with pytest.raises(UsageError, match="no worker 'w7'"):
            client.ask("start", ids=["w7"])
        commands.refusal = GuardError("not now")
        with pytest.raises(GuardError, match="not now"):
            client.ask("start", ids=["w0"])


def test_client_raises_guard_unreachable_with_the_cause_if_no_guard_listens_at_the_path(
    directory: Path,
) -> None:
    with pytest.raises(GuardUnreachable, match=r"socket does not exist"):
        ControlClient(directory / "none.sock").ask("status")
    listen_at(directory / "s.sock").close()
    with pytest.raises(GuardUnreachable, match=r"has exited"):
        ControlClient(directory / "s.sock").ask("status")
    (directory / "file").write_text("")
    with pytest.raises(GuardUnreachable, match="no guard is running at"):
        ControlClient(directory / "file").ask("status")
    with pytest.raises(GuardUnreachable, match="cannot reach"):
        ControlClient(directory / ("x" * 200)).ask("status")


def test_permission_error_on_connect_names_the_user_who_owns_the_guard_and_suggests_sudo(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Socket(socket.socket):
        def connect(self, address: object) -> None:
            raise PermissionError(13, "Permission denied")

    monkeypatch.setattr("procguard.guard.control.client.socket.socket", Socket)
    with pytest.raises(GuardError, match=r"belongs to (\w+), and only \1 or root .* sudo -u \1 procguard"):
        ControlClient(directory / "s.sock").ask("status")


def test_no_request_is_sent_to_a_socket_of_another_user(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("procguard.guard.control.client.os.geteuid", lambda: 1234)
    monkeypatch.setattr("procguard.guard.control.client.peer_of", lambda connection: Peer(1, 4321))
    with fake_guard(directory) as (server, commands), ControlClient(server.path) as client:
        with pytest.raises(GuardError, match="uid 4321"):
            client.ask("stop", ids=["w0"])
        assert commands.calls == []


def test_request_to_a_slow_guard_times_out_and_the_next_request_succeeds(directory: Path) -> None:
    commands = FakeCommands()
    commands.slow = {"stop"}
    with fake_guard(directory, commands) as (server, _), ControlClient(server.path, timeout_s=0.05) as client:
        with pytest.raises(GuardUnreachable, match=rf"pid {os.getpid()} .* within 0.05 s"):
            client.ask("stop", ids=["w0"])
        client.timeout_s = DEADLINE_S
        # The client reconnects after a timeout, so it cannot read the late response.
        assert client.ask("status")["recovery"] is None


@pytest.mark.parametrize("response", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"{}\n", b"\xff\n", b"[[\n"])
def test_invalid_response_raises_guard_error(directory: Path, response: bytes) -> None:
    with (
        fake_server(directory / "s.sock", response),
        ControlClient(directory / "s.sock") as client,
        pytest.raises(GuardError, match="invalid response"),
    ):
        client.ask("status")


def test_client_raises_guard_unreachable_if_the_server_disconnects_without_responding(
    directory: Path,
) -> None:
    with (
        fake_server(directory / "s.sock", None),
        ControlClient(directory / "s.sock") as client,
        pytest.raises(GuardUnreachable, match="closed the connection"),
    ):
        client.ask("stop", ids=["w0"])


def test_an_open_client_reconnects_after_a_restart_of_the_guard(directory: Path) -> None:
    with ControlClient(directory / "s.json.sock") as client:
        for _ in range(3):
            with fake_guard(directory):
                assert client.ask("tasks")["queue"] == ["t3"]
        with pytest.raises(GuardUnreachable):
            client.ask("tasks")


def test_restart_command_is_not_resent_automatically_after_the_connection_is_lost(directory: Path) -> None:
    """The client raises an error instead, because the guard may already have executed the command."""
    with ControlClient(directory / "s.json.sock") as client:
        with fake_guard(directory):
            client.ask("tasks")
        with fake_guard(directory) as (_, commands):
            with pytest.raises(GuardUnreachable, match="may have been executed"):
                client.ask("restart", ids=["w0"])
            assert commands.calls == []
            assert client.ask("restart", ids=["w0"]) == {"w0": True}
