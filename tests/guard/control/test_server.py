"""The server through which the guard (ProcGuard's process supervisor) receives commands from clients.

The tests run the real server on a Unix socket, with a fake guard behind it. The registry is a directory with
one entry (a file) per running guard, which clients use to find the guard's socket.
"""

from __future__ import annotations

import errno
import json
import logging
import os
import socket
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from procguard.errors import GuardError, StateError, UsageError
from procguard.guard.control import server as control_server
from procguard.guard.control.client import ControlClient
from procguard.guard.control.protocol import REQUEST_BYTES_MAX
from procguard.guard.control.registry import running_guards
from procguard.guard.control.server import CONNECTIONS_MAX, REQUEST_INTERVAL_S, ControlServer
from procguard.guard.control.socket_file import listener_pid
from tests.guard.fake_guard import FakeCommands, fake_guard, worker
from tests.harness.waiting import DEADLINE_S, until

STATUS = b'{"verb": "status"}\n'
TASKS = b'{"verb": "tasks"}\n'
STOP = b'{"verb": "stop", "args": {"ids": ["w0"]}}\n'


@pytest.fixture
def directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="pg-") as name:
        yield Path(os.path.realpath(name))


def test_socket_and_registry_entry_exist_only_while_the_server_runs(directory: Path) -> None:
    run = directory / "run"
    with fake_guard(directory, config=directory / "g.yaml", folders=[run]) as (server, _):
        assert server.path == directory / "s.json.sock"
        (entry,) = running_guards([run])
        assert (entry.pid, entry.socket, entry.config) == (
            os.getpid(),
            str(server.path),
            str(directory / "g.yaml"),
        )
        assert entry.state_file == str(directory / "s.json")
    assert running_guards([run]) == []
    assert list(run.iterdir()) == []
    assert not server.path.exists()


def test_second_server_fails_to_start_if_it_uses_the_same_state_file_as_a_running_guard(
    directory: Path,
) -> None:
    with (
        fake_guard(directory) as (server, _),
        pytest.raises(StateError, match="already listening"),
        fake_guard(directory),
    ):
        pass
    assert not server.path.exists()


def test_new_server_replaces_the_socket_and_registry_entry_left_by_a_killed_guard(directory: Path) -> None:
    killed = ControlServer(FakeCommands(), directory / "s.json", directories=[directory / "run"])
    killed.start()
    assert killed._listener
    killed._closing.set()  # Stop the first server without cleanup, as if it had been killed.
    killed._listener.shutdown(socket.SHUT_RDWR)
    killed._thread.join(DEADLINE_S)
    killed._listener.close()
    assert (directory / "s.json.sock").exists()
    assert list((directory / "run").iterdir())
    assert running_guards([directory / "run"]) == []
    with (
        fake_guard(directory, folders=[directory / "run"]) as (server, _),
        ControlClient(server.path) as client,
    ):
        assert client.ask("status")["guard"]["pid"] == 4242
        assert client.guard_pid == os.getpid()
        assert len(list((directory / "run").iterdir())) == 1


def test_running_server_recreates_its_socket_and_registry_entry_if_they_are_deleted(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = directory / "run"
    monkeypatch.setattr(control_server, "FILE_CHECK_INTERVAL_S", 0.02)
    with fake_guard(directory, folders=[run]) as (server, _):
        server.path.unlink()
        for path in run.iterdir():
            path.unlink()
        until(lambda: listener_pid(server.path) is not None and running_guards([run]), "socket and entry")
        with ControlClient(server.path) as client:
            assert client.ask("status")["guard"]["pid"] == 4242
        assert len(running_guards([run])) == 1
    assert not server.path.exists()


def test_closing_the_server_does_not_delete_a_regular_file_that_has_replaced_its_socket(
    directory: Path,
) -> None:
    with fake_guard(directory) as (server, _):
        server.path.unlink()
        server.path.write_text("another's")
    assert server.path.read_text() == "another's"


def test_server_warns_but_still_responds_if_other_users_can_read_the_registry_directory(
    directory: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (directory / "run").mkdir(mode=0o755)
    (directory / "run").chmod(0o755)
    with (
        fake_guard(directory, folders=[directory / "run"]) as (server, _),
        ControlClient(server.path) as client,
    ):
        assert client.ask("tasks")["queue"] == ["t3"]
    assert "--socket" in caplog.text


def test_server_can_be_closed_before_it_starts_and_can_be_closed_twice(directory: Path) -> None:
    server = ControlServer(FakeCommands(), directory / "s.json")
    server.close()
    server.start()
    assert listener_pid(server.path) == os.getpid()
    server.close()
    server.close()
    assert not server.path.exists()


# --- responses


class Client:
    """A raw client of the control socket."""

    def __init__(self, path: Path) -> None:
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.connect(str(path))  # Blocks while the listen backlog is full.
        self.socket.settimeout(DEADLINE_S)
        self._file = self.socket.makefile("rb")

    def send(self, content: bytes) -> None:
        self.socket.sendall(content)

    def answer(self) -> dict[str, Any]:
        line = self._file.readline()
        assert line, "the server closed the connection"
        answer: dict[str, Any] = json.loads(line)
        return answer

    def request(self, request: bytes = STATUS) -> dict[str, Any]:
        self.send(request)
        return self.answer()

    def is_disconnected(self, within_s: float = DEADLINE_S) -> bool:
        self.socket.settimeout(within_s)
        try:
            return self.socket.recv(1) == b""
        except TimeoutError:
            return False
        except ConnectionResetError:
            return True
        finally:
            self.socket.settimeout(DEADLINE_S)

    def close(self) -> None:
        self._file.close()
        self.socket.close()


class Harness:
    """A fake guard, and clients that are closed at the end of the test."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.server, self.commands = stack.enter_context(fake_guard(directory))
        self._stack = stack

    def client(self) -> Client:
        client = Client(self.server.path)
        self._stack.callback(client.close)
        return client

    def clients(self, count: int) -> list[Client]:
        """Return clients that the server has accepted, in connection order."""
        clients = [self.client() for _ in range(count)]
        assert clients[-1].request(TASKS)["ok"] is True
        return clients


@pytest.fixture
def harness(directory: Path) -> Iterator[Harness]:
    with ExitStack() as stack:
        yield Harness(directory, stack)


def test_one_connection_serves_many_requests_including_malformed_and_pipelined_ones(harness: Harness) -> None:
    client = harness.client()
    assert client.request()["result"]["guard"]["pid"] == 4242
    assert client.request(STOP) == {"ok": True, "result": {"w0": True}}
    assert client.request(b"rubbish\n")["usage"] is True
    assert client.request(b"\n")["usage"] is True
    assert client.request(STATUS + STOP)["ok"] is True
    assert client.answer() == {"ok": True, "result": {"w0": True}}


def test_error_response_indicates_whether_the_error_is_a_usage_error(harness: Harness) -> None:
    client = harness.client()
    harness.commands.refusal = GuardError("the disk is full")
    assert client.request(STOP) == {"ok": False, "error": "the disk is full", "usage": False}
    harness.commands.refusal = UsageError("no such thing")
    assert client.request(STOP) == {"ok": False, "error": "no such thing", "usage": True}


def test_unexpected_exception_is_summarized_for_the_client_and_logged_with_its_traceback(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    client = harness.client()
    harness.commands.refusal = ZeroDivisionError("oh")
    with caplog.at_level(logging.ERROR):
        answer = client.request(STOP)
    assert answer["error"] == "the guard could not stop: ZeroDivisionError: oh; see its log for details"
    assert "Traceback" in caplog.text
    assert client.request()["ok"] is True


# --- misbehaving clients


def test_slow_stop_command_does_not_block_other_clients(harness: Harness) -> None:
    harness.commands.slow = {"stop"}
    slow, quick = harness.client(), harness.client()
    slow.send(STOP)
    assert harness.commands.busy.wait(DEADLINE_S)
    assert quick.request()["ok"] is True
    harness.commands.release.set()
    assert slow.answer()["ok"] is True


def test_server_keeps_serving_after_a_client_disconnects_in_the_middle_of_its_command(
    harness: Harness,
) -> None:
    harness.commands.slow = {"stop"}
    client, other = harness.client(), harness.client()
    client.send(STOP)
    assert harness.commands.busy.wait(DEADLINE_S)
    client.close()
    harness.commands.release.set()
    assert other.request()["ok"] is True
    assert harness.commands.calls == [("stop", ["w0"], False)]
    until(lambda: len(harness.server._connections) == 1, "the connection is dropped")


def test_client_with_an_incomplete_request_times_out_without_blocking_other_clients(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control_server, "IDLE_TIMEOUT_S", 0.5)
    with ExitStack() as stack:
        harness = Harness(directory, stack)
        half = harness.client()
        half.send(b'{"verb": ')
        assert harness.client().request()["ok"] is True
        assert half.is_disconnected()


def test_client_that_sends_an_oversized_request_gets_an_error_and_is_disconnected(harness: Harness) -> None:
    client = harness.client()
    client.send(b"x" * REQUEST_BYTES_MAX)
    assert "more than" in client.answer()["error"]
    assert client.is_disconnected()


def test_client_that_never_reads_its_responses_is_disconnected_without_blocking_others(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control_server, "IDLE_TIMEOUT_S", 0.5)
    with ExitStack() as stack:
        harness = Harness(directory, stack)
        harness.commands.workers = [worker("w" * 10_000) for _ in range(100)]
        silent = harness.client()
        silent.send(STATUS * 50)
        assert harness.client().request(TASKS)["ok"] is True
        until(lambda: not harness.server._connections, "idle connections are dropped")
        with pytest.raises(ConnectionError):  # the server forgets a connection just before it closes it
            until(lambda: silent.send(STATUS), "the connection is closed")


def test_longest_idle_client_is_evicted_at_the_connection_limit(harness: Harness) -> None:
    first, second, *others = harness.clients(CONNECTIONS_MAX)
    first.request()  # The first client is no longer the longest idle.
    new_client = harness.client()
    assert new_client.request()["ok"] is True
    assert second.is_disconnected()
    assert not any(client.is_disconnected(0.0005) for client in (first, *others))


def test_new_client_is_served_when_clients_that_never_read_responses_fill_the_connection_limit(
    harness: Harness,
) -> None:
    harness.commands.workers = [worker("w" * 10_000) for _ in range(50)]
    for silent in harness.clients(CONNECTIONS_MAX):
        silent.send(STATUS)
    until(lambda: len(harness.server._idle_connections) == CONNECTIONS_MAX, "all answers")
    assert harness.client().request(TASKS)["ok"] is True


def test_new_client_is_rejected_at_the_connection_limit_if_all_clients_have_a_running_request(
    harness: Harness,
) -> None:
    clients = harness.clients(CONNECTIONS_MAX)
    harness.commands.slow = {"stop"}
    for client in clients:
        client.send(STOP)
    until(lambda: not harness.server._idle_connections, "all requests are running")
    answer = harness.client().answer()
    assert answer["error"] == f"the guard is busy with {CONNECTIONS_MAX} requests; try again later"
    harness.commands.release.set()
    assert all(client.answer()["ok"] for client in clients)


def test_requests_are_rate_limited_across_all_connections(harness: Harness) -> None:
    """The limit keeps a flood of requests from delaying the supervision of the workers."""
    began_at = time.monotonic()
    clients = harness.clients(10)
    for client in clients:
        client.send(STOP * 10)
    for client in clients:
        assert [client.answer()["ok"] for _ in range(10)] == [True] * 10
    assert time.monotonic() - began_at >= 100 * REQUEST_INTERVAL_S


def test_server_accepts_connections_again_after_running_out_of_file_descriptors(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    here = harness.client()
    assert here.request()["ok"] is True
    accept = socket.socket.accept
    failures = [OSError(errno.EMFILE, "Too many open files")]

    def accept_or_fail(listener: socket.socket) -> Any:
        accepted = accept(listener)
        if failures:
            with accepted[0]:  # the client must not see the disconnect before the list is empty
                raise failures.pop()
        return accepted

    monkeypatch.setattr(socket.socket, "accept", accept_or_fail)
    monkeypatch.setattr(control_server, "ACCEPT_PAUSE_S", 0.05)
    assert harness.client().is_disconnected()
    assert failures == []
    assert here.request()["ok"] is True
    assert harness.client().request()["ok"] is True


def test_server_responds_after_thousands_of_connections(harness: Harness) -> None:
    began_at, held = time.monotonic(), []
    for number in range(2_000):
        client = harness.client() if number % 20 == 0 else Client(harness.server.path)
        if number % 20:
            client.close()
        else:
            held.append(client)
    assert harness.client().request()["ok"] is True
    assert time.monotonic() - began_at < DEADLINE_S
    assert len(harness.server._connections) <= CONNECTIONS_MAX
