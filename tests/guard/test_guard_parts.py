"""Startup, shutdown, and error handling of a guard (the process supervisor) inside the test process.

Adapters are the guard's plugins. A communication adapter receives worker heartbeats. A checkpoint adapter has
hooks that run before workers are stopped and after they are restarted.
"""

from __future__ import annotations

import signal
import socket
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from procguard import ProcGuard
from procguard.adapters import CheckpointAdapter, MockCommunicationAdapter
from procguard.guard.communication.base import WorkerFailure
from procguard.guard.recovery.state import StateManager
from procguard.process.exits import ExitKind, WorkerState
from procguard.process.health.events import HealthStatus
from procguard.process.stop_signals import Terminal
from tests.harness.waiting import until


class FailsToInitialize(MockCommunicationAdapter):
    """A third-party adapter that raises an arbitrary exception."""

    def initialize(self) -> None:
        raise OSError("no route to host")


class FailsToClose(MockCommunicationAdapter):
    def close(self) -> None:
        raise RuntimeError("not now")


@pytest.fixture
def notify_socket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """Yield a socket that stands in for systemd's notification socket."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.bind(str(tmp_path / "n"))
        listening.settimeout(30)
        monkeypatch.setenv("NOTIFY_SOCKET", listening.getsockname())
        yield listening


def guard_with(tmp_path: Path, adapter: type | None = None, command: str = "sleep 1000") -> ProcGuard:
    kind = f"{adapter.__module__}:{adapter.__name__}" if adapter else "mock"
    config = tmp_path / "guard.yaml"
    config.write_text(
        f"workers: [{{worker_id: w0, command: {command}}}]\n"
        f"communication: {{adapter_type: '{kind}'}}\n"
        "state: {state_file: state.json}\n"
        "logging: {file: guard.log}\n"
    )
    return ProcGuard(config)


def test_guard_exits_with_1_and_names_the_adapter_if_the_adapter_fails_to_initialize(tmp_path: Path) -> None:
    assert guard_with(tmp_path, FailsToInitialize).run() == 1
    log = (tmp_path / "guard.log").read_text()
    assert "FailsToInitialize' could not be initialized: OSError: no route to host; correct" in log
    assert "bug" not in log


def test_enabling_the_web_server_without_its_dependencies_exits_with_2_and_an_install_hint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    guard = guard_with(tmp_path)
    with guard.config_path.open("a") as file:
        file.write("web: {enabled: true, port: 0}\n")
    monkeypatch.setitem(sys.modules, "procguard.web.guard_server", None)
    assert guard.run() == 2
    assert "pip install '.[web]'" in (tmp_path / "guard.log").read_text()


def test_guard_exits_with_1_if_its_web_server_port_is_in_use(tmp_path: Path) -> None:
    """Exit code 2 would indicate a configuration error, which a service manager does not retry."""
    guard = guard_with(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as other, guard.config_path.open("a") as file:
        file.write(f"web: {{enabled: true, port: {other.getsockname()[1]}}}\n")
        file.flush()
        assert guard.run() == 1, "exit code 2 would stop a service manager from retrying"
    assert "is in use on 127.0.0.1" in (tmp_path / "guard.log").read_text()


def test_after_a_graceful_shutdown_the_state_file_shows_no_shutdown_in_progress(tmp_path: Path) -> None:
    guard = guard_with(tmp_path)
    guard.start_workers()
    guard.close()
    assert not StateManager(tmp_path / "state.json").document.ending


def test_an_error_while_closing_the_adapter_is_logged_and_the_state_file_is_still_unlocked(
    tmp_path: Path,
) -> None:
    assert guard_with(tmp_path, FailsToClose, command="'true'").run() == 0
    assert "RuntimeError: not now" in (tmp_path / "guard.log").read_text()
    assert guard_with(tmp_path, command="'true'").run() == 0, "the state file is unlocked"


def test_a_healthy_update_that_arrives_after_a_worker_exited_is_not_added_to_the_event_log(
    tmp_path: Path,
) -> None:
    guard = guard_with(tmp_path, command="'false', restart: never")
    try:
        guard.start_workers()
        until(lambda: "exit code 1" in [event["text"] for event in guard.event_log.since(None, 9)])
        # The test calls this callback directly, to simulate a late update from the monitor thread.
        callback = guard.process_monitor._status_callback
        assert callback is not None
        guard.event_log.add("mark", "from here on")
        callback("w0", HealthStatus.HEALTHY, ())
        events = [event["text"] for event in guard.event_log.since(None, 100)]
        assert "healthy" not in events[events.index("from here on") :]
    finally:
        guard.close()


def test_the_checkpoint_adapters_before_stop_hook_runs_before_a_hung_worker_is_killed(tmp_path: Path) -> None:
    states = []

    class Checkpoints(CheckpointAdapter):
        def before_stop(self, worker_ids: Sequence[str]) -> None:
            states.append(guard.process_manager.get_worker_status("w0").state)

        def after_restart(self, worker_ids: Sequence[str]) -> None:
            pass

    guard = guard_with(tmp_path)
    guard.checkpoint_adapter = Checkpoints()
    try:
        guard.start_workers()
        guard._events.adapter_failures([WorkerFailure("w0", "no progress", 0, "")])
        until(lambda: guard.process_manager.get_worker_status("w0").restarts, "the worker is replaced")
        last = guard.process_manager.get_worker_status("w0").last_exit
        assert last is not None
        assert (last.kind, last.text) == (ExitKind.WATCHDOG, "hung: no progress")
        assert states == [WorkerState.RUNNING]
    finally:
        guard.close()


def test_start_workers_sends_the_ready_notification_to_systemd_without_a_call_to_run(
    tmp_path: Path, notify_socket: socket.socket
) -> None:
    guard = guard_with(tmp_path)
    try:
        guard.load_config()
        guard.setup_logging()
        guard.initialize_components()
        assert guard.start_workers()
        assert notify_socket.recv(100) == b"READY=1\nSTATUS=guarding 1 workers"
    finally:
        guard.close()
    assert guard.process_manager.get_worker_status("w0").pid is None


def test_a_second_sighup_from_a_closed_terminal_does_not_escalate_to_a_forced_stop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A second stop signal normally forces the shutdown, and a SIGTERM after the SIGHUPs still does."""
    guard, stops = guard_with(tmp_path), []
    is_there = iter([True, False, False])
    guard._terminal = Terminal(lambda: next(is_there))

    def stop() -> None:
        stops.append("stop")
        guard._stop_requested.set()

    monkeypatch.setattr(guard, "stop", stop)
    guard._on_signal(signal.SIGHUP)
    guard._on_signal(signal.SIGHUP)
    assert stops == ["stop"]
    guard._on_signal(signal.SIGTERM)
    assert stops == ["stop", "stop"], "a second stop request from an operator forces the stop"
